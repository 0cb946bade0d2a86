"""Release commands, `depends_on`, service.exec and service.run on the lab."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from fabfile.lab import demo_services
from fabfile.session.facts.paths import AGENT_ZIPAPP
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.lab import Lab, eventually, service_host, services
from tests.e2e.support.workloads import set_services

VOLUMES_DIR = "/var/lib/nexus-volumes"
LOG = f"{VOLUMES_DIR}/ledger/log"
SHELL = "/bin/busybox"
TOOL_IMAGE = "nexus-lab/migrate:1"
APP_IMAGE = "nexus-lab/order:1"  # a name of its own, so that other containers do not share the release command


def with_releases(version: int, migrate: str = "true") -> dict[str, Any]:
    """Return a command and a container. Each has a release command that writes to its volume.

    Args:
        version: The value of $VERSION.
        migrate: A shell command that ledger's release command runs first.
    """
    return {
        "ledger": {
            "command": ["sh", "-c", "echo runs $VERSION >>/srv/ledger/log; exec busybox httpd -f -p 8087"],
            "port": 8087,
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
            "release": [SHELL, "sh", "-c", "echo $VERSION >>/www/versions; echo $TOOL $VERSION >/www/tool$VERSION"],
            "release_image": TOOL_IMAGE,
        },
    }


def application(version: int, migrate: str = "true", start_store: str = "sleep 3") -> dict[str, Any]:
    """Return a store that starts slowly, and two services whose release command connects to it."""
    app = {
        "image": APP_IMAGE,
        "port": 8081,
        "env": {"VERSION": version},
        "labels": {"host": "w1"},
        "depends_on": ["store"],
        "release": [SHELL, "sh", "-c", f"{SHELL} wget -qO /dev/null http://store:8098/ && {migrate} && echo migrated"],
    }
    store = {"command": ["sh", "-c", f"{start_store}; exec python3 -m http.server 8098"], "port": 8098}
    return {"store": store, "shop": app, "tasks": app}


@pytest.fixture(scope="module", autouse=True)
def _first_versions(services_lab: Lab) -> None:
    for host in WORKERS:
        services_lab.run(
            host, f"docker commit -c 'ENV TOOL=its-own' $(docker create {demo_services.DEMO_IMAGE}) {TOOL_IMAGE}"
        )
    services_lab.run("w1", f"docker tag {demo_services.DEMO_IMAGE} {APP_IMAGE}")
    set_services(services_lab, with_releases(1) | application(1))
    services_lab.inv_ok("service.deploy", "--yes")


def deploy(lab: Lab, entries: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    set_services(lab, entries)
    return lab.inv("service.deploy", "--yes")


def test_release_command_runs_once_before_its_version_starts(services_lab: Lab) -> None:
    """It runs with the service's user and volume. Neither a restart nor a second deploy runs it again."""
    lab, ledger_host, pages = services_lab, service_host(services_lab, "ledger"), service_host(services_lab, "pages")
    log, versions = lab.run(ledger_host, f"cat {LOG}"), lab.run(pages, f"cat {VOLUMES_DIR}/pages/versions")
    assert log.startswith("released 1\nruns 1\n")
    assert versions.startswith("1\n")
    assert (log.count(" 1\n"), versions.split().count("1")) == (2, 1)
    result = deploy(lab, with_releases(2))
    assert result.returncode == 0, result.stderr
    lab.inv_ok("service.restart", "ledger", "--yes")
    lab.inv_ok("service.deploy", "--yes")
    assert lab.run(ledger_host, f"cat {LOG}") == f"{log}released 2\nruns 2\nruns 2\n"
    assert lab.run(pages, f"cat {VOLUMES_DIR}/pages/versions") == f"{versions}2\n"
    assert "nexus-svc-ledger" in lab.inv_ok("service.logs", "ledger", "--grep", "^nexus-svc-ledger$")
    eventually(lambda: "release" not in lab.run(ledger_host, "ls /run/systemd/system /run/nexus-worker"))


def test_failed_release_command_leaves_old_version_serving(services_lab: Lab) -> None:
    """The deploy prints its output and exit code. Each later deploy retries it once, even if nothing has changed."""
    lab, ledger_host = services_lab, service_host(services_lab, "ledger")
    before = lab.run(ledger_host, f"cat {LOG}")
    pid = lab.run(ledger_host, "systemctl show -P MainPID nexus-svc-ledger")
    failing_script = "{ echo once >>/srv/ledger/tries; seq 50; echo no such table >&2; exit 3; }"
    try:
        for tries in (1, 2):
            result = deploy(lab, {"ledger": with_releases(3, failing_script)["ledger"]})
            assert result.returncode == 1
            assert f"ledger: release command failed on {ledger_host}: exited with code 3" in result.stderr
            assert "| no such table" in result.stderr
            assert lab.run(ledger_host, f"cat {VOLUMES_DIR}/ledger/tries") == "once\n" * tries
        assert lab.run(ledger_host, "systemctl show -P MainPID nexus-svc-ledger") == pid
        assert lab.run(ledger_host, f"cat {LOG}") == before
        assert "its release command failed" in services(lab)["ledger"]["waiting_reason"]
    finally:
        result = deploy(lab, {"ledger": with_releases(4)["ledger"]})
    assert result.returncode == 0, result.stderr
    assert lab.run(ledger_host, f"cat {LOG}") == f"{before}released 4\nruns 4\n"


def test_failure_log_includes_lines_that_journald_reads_late(services_lab: Lab) -> None:
    """The command suspends journald, which then reads the error only after the unit has ended, as on a busy host."""
    lab = services_lab
    journald = lab.run("w1", "systemctl show -P MainPID systemd-journald").strip()
    start = "systemd-run --wait --collect --unit nexus-release-late -p LogExtraFields=NEXUS_REVISION=r1"
    show = f"python3 -I {AGENT_ZIPAPP} failure-log late.release r1"
    for table in ("users", "orders"):
        script = f"echo migrating; journalctl --sync; kill -STOP {journald}; /bin/echo no table {table}; exit 3"
        lab.run("w1", f"{start} sh -c '{script}' || true; kill -CONT {journald}; journalctl --sync")
        assert lab.run("w1", show) == f"migrating\nno table {table}\n"


def test_exec_runs_in_the_instance_environment(services_lab: Lab) -> None:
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


def test_run_uses_a_temporary_instance(services_lab: Lab) -> None:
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


def test_service_logs_filters_by_time_and_pattern(services_lab: Lab) -> None:
    """The matching line comes from the release command that the fixture ran."""
    options = ("--since", "2h", "--grep", "^nexus-svc-ledger$", "--json")
    lines = services_lab.inv_ok("service.logs", "ledger", *options).splitlines()
    entries = [json.loads(line) for line in lines if line.startswith("{")]
    assert {entry["message"] for entry in entries} == {"nexus-svc-ledger"}
    assert {entry["unit"] for entry in entries} == {"nexus-release-ledger"}


def test_release_command_runs_in_release_image(services_lab: Lab) -> None:
    """It still gets the service's environment and volume."""
    assert services_lab.run(service_host(services_lab, "pages"), f"cat {VOLUMES_DIR}/pages/tool1") == "its-own 1\n"


def running_versions(lab: Lab) -> set[str]:
    command = (SHELL, "sh", "-c", "echo $VERSION")
    return {lab.inv("service.exec", name, "--", *command).stdout.strip() for name in ("shop", "tasks")}


def test_version_waits_for_its_dependency_and_one_release_command(services_lab: Lab) -> None:
    """Leaves failed versions behind, so it is the last test of the module."""
    lab = services_lab
    for entries, reason in (
        (application(2, migrate="exit 3"), "the release command of shop"),
        (application(3, start_store="exit 1"), "store was reverted"),
    ):
        result = deploy(lab, entries)
        assert result.returncode == 1, result.stderr
        assert reason in services(lab)["tasks"]["waiting_reason"]
        assert running_versions(lab) == {"1"}
    log = lab.run("w1", "journalctl -o cat -u nexus-release-shop -u nexus-release-tasks")
    assert log.splitlines().count("migrated") == 1
