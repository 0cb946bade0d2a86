"""Release commands, service.exec and service.run on the lab."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.lab import Lab, eventually, extra_services, remove_volumes, service_host, service_lines, services

WORKERS = ("m1", "w1", "w2")
VOLUMES_DIR = "/var/lib/nexus-volumes"
LOG = f"{VOLUMES_DIR}/ledger/log"
SHELL = "/bin/busybox"


def with_releases(version: int, migrate: str = "true") -> str:
    """Return services.yml lines for a command and a container. Each has a release command that writes to its volume.

    Args:
        version: The value of $VERSION.
        migrate: A shell command that ledger's release command runs first.
    """
    definitions: dict[str, Any] = {
        "ledger": {
            "command": ["sh", "-c", "echo runs $VERSION >>/srv/ledger/log; exec sleep infinity"],
            "env": {"VERSION": version},
            "volumes": ["ledger:/srv/ledger"],
            "release": ["sh", "-c", f"id -un; {migrate} && echo released $VERSION >>/srv/ledger/log"],
        },
        "pages": {
            "image": demo_services.DEMO_IMAGE,
            "port": 8086,
            "target_port": 8081,
            "check": {"http": "/health", "interval": "1s"},
            "env": {"VERSION": version},
            "volumes": ["pages:/www"],
            "release": [SHELL, "sh", "-c", "echo $VERSION >>/www/versions"],
        },
    }
    return service_lines(definitions)


@pytest.fixture(scope="module")
def base_services(services_lab: Lab) -> Iterator[str]:
    """Deploy both services at version 1, and yield the text of services.yml without them."""
    with extra_services(services_lab, with_releases(1)) as before:
        yield before
    remove_volumes(services_lab, "ledger", "pages")
    for host in WORKERS:
        services_lab.run(host, f"docker volume rm nexus-pages; rm -rf {VOLUMES_DIR}; userdel nexus-svc-ledger", check=False)


def deploy_version(lab: Lab, base_services: str, *args: Any) -> Any:
    (lab.inventory.parent / "services.yml").write_text(base_services + with_releases(*args))
    return lab.inv("service.deploy", "--yes")


def test_release_command_runs_once_before_its_version_starts(services_lab: Lab, base_services: str) -> None:
    """It runs with the service's user, image and volume. Neither a restart nor a second deploy runs it again."""
    lab, ledger_host, pages = services_lab, service_host(services_lab, "ledger"), service_host(services_lab, "pages")
    log, versions = lab.run(ledger_host, f"cat {LOG}"), lab.run(pages, f"cat {VOLUMES_DIR}/pages/versions")
    assert log.startswith("released 1\nruns 1\n")
    assert versions.startswith("1\n")
    assert (log.count(" 1\n"), versions.split().count("1")) == (2, 1)
    result = deploy_version(lab, base_services, 2)
    assert result.returncode == 0, result.stderr
    lab.inv_ok("service.restart", "ledger", "--yes")
    lab.inv_ok("service.deploy", "--yes")
    assert lab.run(ledger_host, f"cat {LOG}") == f"{log}released 2\nruns 2\nruns 2\n"
    assert lab.run(pages, f"cat {VOLUMES_DIR}/pages/versions") == f"{versions}2\n"
    assert "nexus-svc-ledger" in lab.inv_ok("service.logs", "ledger", "--grep", "^nexus-svc-ledger$")
    eventually(lambda: "release" not in lab.run(ledger_host, "ls /run/systemd/system /run/nexus-worker"))


def test_failed_release_command_leaves_old_version_serving(services_lab: Lab, base_services: str) -> None:
    """The deploy prints its output and exit code. Each later deploy retries it once, even if nothing has changed."""
    lab, ledger_host = services_lab, service_host(services_lab, "ledger")
    before = lab.run(ledger_host, f"cat {LOG}")
    pid = lab.run(ledger_host, "systemctl show -P MainPID nexus-svc-ledger")
    failing_script = "{ echo once >>/srv/ledger/tries; seq 50; echo no such table >&2; exit 3; }"
    try:
        for tries in (1, 2):
            result = deploy_version(lab, base_services, 3, failing_script)
            assert result.returncode == 1
            assert f"ledger: release command failed on {ledger_host}: exited with code 3" in result.stderr
            assert "| no such table" in result.stderr
            assert lab.run(ledger_host, f"cat {VOLUMES_DIR}/ledger/tries") == "once\n" * tries
        assert lab.run(ledger_host, "systemctl show -P MainPID nexus-svc-ledger") == pid
        assert lab.run(ledger_host, f"cat {LOG}") == before
        assert "its release command failed" in services(lab)["ledger"]["waiting_reason"]
    finally:
        result = deploy_version(lab, base_services, 4)
    assert result.returncode == 0, result.stderr
    assert lab.run(ledger_host, f"cat {LOG}") == f"{before}released 4\nruns 4\n"


def test_exec_runs_in_the_instance_environment(services_lab: Lab, base_services: str) -> None:
    """It shares the instance's user, environment, volume and /tmp. Arguments and the exit code pass through unchanged."""
    lab, ledger_host = services_lab, service_host(services_lab, "ledger")
    result = lab.inv(
        "service.exec", "ledger", "--", "sh", "-c", "id -un; echo $NEXUS_SERVICE; wc -l </srv/ledger/log; exit 5"
    )
    assert result.returncode == 5, result.stderr
    assert result.stdout.splitlines()[:2] == ["nexus-svc-ledger", "ledger"]
    lab.inv_ok("service.exec", "ledger", "--", "touch", "/tmp/mine", "/tmp/$HOME; x")
    assert "/tmp/mine" not in lab.run(ledger_host, "ls -d /tmp/mine", check=False)
    assert "$HOME; x" in lab.inv_ok("service.exec", "ledger", "--", "ls", "/tmp")
    assert lab.inv("service.exec", "ledger", "--", "sh", "-c", ": >/etc/mine").returncode != 0
    result = lab.inv("service.exec", "pages", "--host", service_host(lab, "pages"), "--", SHELL, "cat", "/www/health")
    assert (result.returncode, result.stdout) == (0, "ok\n"), result.stderr
    assert lab.inv("service.exec", "pages", "--host", "nowhere", "--", "x").returncode == 1


def test_run_uses_a_temporary_instance(services_lab: Lab, base_services: str) -> None:
    """It has the service's user and volume but its own /tmp. The running instance is not affected."""
    lab, ledger_host, pages = services_lab, service_host(services_lab, "ledger"), service_host(services_lab, "pages")
    pid = lab.run(ledger_host, "systemctl show -P MainPID nexus-svc-ledger")
    result = lab.inv("service.run", "ledger", "--", "sh", "-c", "id -un; ls /tmp; head -n1 /srv/ledger/log; exit 4")
    assert (result.returncode, result.stdout) == (4, "nexus-svc-ledger\nreleased 1\n"), result.stderr
    result = lab.inv("service.run", "pages", "--", SHELL, "cat", "/www/health")
    assert (result.returncode, result.stdout) == (0, "ok\n"), result.stderr
    assert lab.run(ledger_host, "systemctl show -P MainPID nexus-svc-ledger") == pid
    for host in (ledger_host, pages):
        eventually(lambda h=host: "run-" not in lab.run(h, "ls /run/systemd/system /run/nexus-worker; docker ps -a"))  # type: ignore[misc]


def test_service_logs_filters_by_time_and_pattern(services_lab: Lab, base_services: str) -> None:
    """The matching line comes from the release command that the fixture ran."""
    options = ("--since", "2h", "--grep", "^nexus-svc-ledger$", "--json")
    lines = services_lab.inv_ok("service.logs", "ledger", *options).splitlines()
    entries = [json.loads(line) for line in lines if line.startswith("{")]
    assert {entry["message"] for entry in entries} == {"nexus-svc-ledger"}
    assert {entry["unit"] for entry in entries} == {"nexus-release-ledger"}


def test_release_command_runs_in_release_image(services_lab: Lab, base_services: str) -> None:
    """It still gets the service's environment and volume."""
    lab, host, image = services_lab, service_host(services_lab, "pages"), "nexus-lab/migrate:1"
    lab.run(
        host,
        f"c=$(docker create {demo_services.DEMO_IMAGE}) && docker commit -c 'ENV TOOL=its-own' $c {image} && docker rm $c",
    )
    text = with_releases(7).replace('$VERSION >>/www/versions"]', f'$TOOL $VERSION >/www/tool"], "release_image": "{image}"')
    (lab.inventory.parent / "services.yml").write_text(base_services + text)
    try:
        lab.inv_ok("service.deploy", "--yes")
        assert lab.run(host, f"cat {VOLUMES_DIR}/pages/tool") == "its-own 7\n"
    finally:
        lab.run(host, f"docker rmi {image}")
