"""Exec health checks of commands and containers, and start periods, on the lab."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support.lab import Lab, eventually, extra_services, service_hosts, service_lines, services

CHECK_OUTPUT = "the file is gone"
SLOW_START = 75  # seconds; longer than an instance may take to start without a start_period


def file_checked_service(start: int, directory: str, shell: tuple[str, ...], **check: Any) -> dict[str, Any]:
    """Return a service that creates a file after `start` seconds, and is healthy while that file exists."""
    run = f"rm -f {directory}/healthy; sleep {start}; : >{directory}/healthy; while :; do sleep 1; done"
    command = [*shell, "-c", f"[ -e {directory}/healthy ] || {{ echo {CHECK_OUTPUT}; exit 1; }}"]
    return {
        "argv": [*shell, "-c", run],
        "check": {"exec": command, "interval": "1s", "timeout": "2s", "restart_after": "10s", **check},
    }


def process(name: str, start: int, **check: Any) -> dict[str, Any]:
    definition = file_checked_service(start, f"/var/lib/nexus-svc-{name}", ("/bin/sh",), **check)
    return {"command": definition.pop("argv"), **definition}


def container(start: int) -> dict[str, Any]:
    # The image contains only the BusyBox binary, without links for `rm` and `sleep`.
    definition = file_checked_service(start, "", ("/bin/busybox", "sh"))
    script = definition["argv"][-1].replace("rm ", "/bin/busybox rm ").replace("sleep ", "/bin/busybox sleep ")
    return {"image": demo_services.DEMO_IMAGE, "args": [*definition.pop("argv")[:-1], script], **definition}


@pytest.fixture(scope="module")
def checks_lab(services_lab: Lab) -> Iterator[Lab]:
    with extra_services(services_lab, service_lines({"checked": process("checked", 8), "checkedbox": container(8)})):
        yield services_lab


@pytest.mark.parametrize(
    ("name", "remove"),
    [
        ("checked", "rm /var/lib/nexus-svc-checked/healthy"),
        ("checkedbox", "docker exec nexus-svc-checkedbox /bin/busybox rm /healthy"),
    ],
)
def test_failing_exec_check_restarts_instance(checks_lab: Lab, name: str, remove: str) -> None:
    """service.list shows the check's output until the restarted instance passes again."""
    [host] = service_hosts(checks_lab, name)
    show = f"systemctl show -P MainPID nexus-svc-{name}"
    before = checks_lab.run(host, show)
    checks_lab.run(host, remove)
    eventually(lambda: f"check output: {CHECK_OUTPUT}" in checks_lab.inv("service.list").stderr)
    eventually(lambda: checks_lab.run(host, show) not in (before, "0\n"))
    eventually(lambda: service_hosts(checks_lab, name) == [host])


def test_agent_restart_does_not_change_published_health(checks_lab: Lab) -> None:
    [host] = service_hosts(checks_lab, "checkedbox")

    def entry(key: str) -> str:
        return checks_lab.consul("m1", f"kv get -detailed {key}")  # includes its ModifyIndex

    before = entry(keys.health_key(host))
    checks_lab.run(host, "systemctl restart nexus-worker")
    report = entry(keys.report_key(host))
    eventually(lambda: entry(keys.report_key(host)) != report)
    assert entry(keys.health_key(host)) == before


def test_hung_exec_check_in_container_is_killed(checks_lab: Lab) -> None:
    """The agent has no permission to signal processes, yet hung checks must not accumulate."""
    file = checks_lab.inventory.parent / "services.yml"
    before, hanging = file.read_text(), container(0)
    hanging["check"]["exec"] = ["/bin/busybox", "sleep", "4321"]
    try:
        file.write_text(f"{before}  hangs: {json.dumps(hanging)}\n")
        checks_lab.inv_ok("service.deploy", "--name", "checked", "--yes")
        eventually(lambda: "exceeding its timeout" in checks_lab.inv("service.list").stderr)
        [instance] = services(checks_lab)["hangs"]["instances"]
        for _ in range(12):
            assert int(checks_lab.run(instance["host"], "pgrep -fc '[s]leep 4321'", check=False)) <= 1
            time.sleep(1)
    finally:
        file.write_text(before)
        checks_lab.inv_ok("service.deploy", "--yes")


def test_slow_instance_is_not_restarted_during_start_period(services_lab: Lab) -> None:
    """It takes more than a minute to pass, and the deploy waits for it."""
    lab = services_lab
    with extra_services(lab, service_lines({"slow": process("slow", SLOW_START, start_period="3m")})):
        [host] = service_hosts(lab, "slow")
        assert lab.run(host, "systemctl show -P NRestarts nexus-svc-slow") == "0\n"
