"""Exec health checks of commands and containers, and crash loops, as real systemd and Docker report them."""

from __future__ import annotations

import time
from typing import Any

import pytest

from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support.lab import Lab, eventually, service_host, service_hosts, services
from tests.e2e.support.workloads import set_services

SHELL = ("/bin/busybox", "sh", "-c")
_RUN = "/bin/busybox sleep 2; : >{file}; exec /bin/busybox sleep 9999"
_FILES = {"checked": "/var/lib/nexus-svc-checked/healthy", "checkedbox": "/healthy"}


def file_check(name: str) -> dict[str, Any]:
    """Return a check that passes while the service's file exists."""
    script = f"[ -e {_FILES[name]} ] || {{ echo the file of {name} is gone; exit 1; }}"
    return {"exec": [*SHELL, script], "interval": "1s", "timeout": "2s", "restart_after": "6s"}


@pytest.fixture(scope="module")
def checks_lab(services_lab: Lab) -> Lab:
    container = {"image": demo_services.DEMO_IMAGE, "init": True}
    hanging = {"exec": [*SHELL, "[ ! -e /hang ] || exec /bin/busybox sleep 4321"], "interval": "1s", "timeout": "1s"}
    entries = {
        "checked": {"command": [*SHELL, _RUN.format(file=_FILES["checked"])], "check": file_check("checked")},
        "checkedbox": {
            **container,
            "args": [*SHELL, _RUN.format(file=_FILES["checkedbox"])],
            "check": file_check("checkedbox"),
        },
        "hangs": {**container, "check": hanging},
    }
    set_services(services_lab, entries)
    services_lab.inv_ok("service.deploy", "--yes")
    return services_lab


def test_failing_exec_check_restarts_instance(checks_lab: Lab) -> None:
    """service.list shows the check's output until the restarted instance passes again."""
    lab, hosts = checks_lab, {name: service_host(checks_lab, name) for name in _FILES}

    def pid(name: str) -> str:
        return lab.run(hosts[name], f"systemctl show -P MainPID nexus-svc-{name}").strip()

    def shows_both_outputs() -> bool:
        output = lab.inv("service.list").stderr
        return all(f"check output: the file of {name} is gone" in output for name in hosts)

    before = {name: pid(name) for name in hosts}
    lab.run(hosts["checked"], f"rm {_FILES['checked']}")
    lab.run(hosts["checkedbox"], f"docker exec nexus-svc-checkedbox /bin/busybox rm {_FILES['checkedbox']}")
    eventually(shows_both_outputs)
    eventually(lambda: all(pid(name) not in (before[name], "0") for name in hosts))
    eventually(lambda: all(service_hosts(lab, name) == [host] for name, host in hosts.items()))


def test_agent_restart_does_not_change_published_health(checks_lab: Lab) -> None:
    [host] = service_hosts(checks_lab, "checkedbox")

    def entry(key: str) -> str:
        return checks_lab.consul("m1", f"kv get -detailed {key}")  # includes its ModifyIndex

    before = entry(keys.INSTANCE_HEALTH.of(host))
    checks_lab.run(host, "systemctl restart nexus-worker")
    report = entry(keys.REPORTS.of(host))
    eventually(lambda: entry(keys.REPORTS.of(host)) != report)
    assert entry(keys.INSTANCE_HEALTH.of(host)) == before


def test_hung_exec_check_in_container_is_killed(checks_lab: Lab) -> None:
    """The agent has no permission to signal processes, yet hung checks must not accumulate."""
    host, inside = service_host(checks_lab, "hangs"), "docker exec nexus-svc-hangs /bin/busybox"
    checks_lab.run(host, f"{inside} touch /hang")
    try:
        eventually(lambda: "exceeding its timeout" in checks_lab.inv("service.list").stderr)
        for _ in range(6):
            assert int(checks_lab.run(host, "pgrep -fc '[s]leep 4321'", check=False)) <= 1
            time.sleep(1)
    finally:
        checks_lab.run(host, f"{inside} rm /hang")


# Each program stays up long enough to count as ready.
_COMMAND = "import time; time.sleep(8); raise SystemExit(3)"
_CONTAINER = "/bin/busybox sleep 8; exec /bin/busybox dd if=/dev/zero of=/dev/null bs=200M count=1"
_SLOW = "sleep 17; touch /tmp/ready; exec sleep infinity"  # the deploy is still waiting when the others crash


def test_crash_loop_is_unhealthy_and_reports_its_cause(checks_lab: Lab) -> None:
    """Leaves the cluster unhealthy, so it is the last test of the module."""
    crashing = {
        "exits": {"command": ["python3", "-c", _COMMAND]},
        "hungry": {"image": demo_services.DEMO_IMAGE, "args": ["/bin/busybox", "sh", "-c", _CONTAINER], "memory": "48M"},
        "slow": {"command": ["sh", "-c", _SLOW], "check": {"exec": ["test", "-e", "/tmp/ready"]}},
    }
    causes = {"exits": "exit code 3", "hungry": "out of memory at the limit of 48M"}

    def both_are_crash_looping() -> bool:
        listed = services(checks_lab)
        restarts = {name: listed[name]["instances"][0]["restarts"] for name in causes}
        return all(restarts[name]["crash_loop"] and restarts[name]["causes"] == cause for name, cause in causes.items())

    set_services(checks_lab, crashing)
    deploy = checks_lab.inv("service.deploy", "--yes", timeout=400)
    assert (deploy.returncode, "exit code 3" in deploy.stderr) == (1, True), deploy.stderr
    eventually(both_are_crash_looping, 90, lambda: services(checks_lab))
    status = checks_lab.inv("status")
    assert status.returncode == 1
    assert all(cause in " ".join(status.stdout.split()) for cause in causes.values())
    verify = checks_lab.inv("verify")
    assert (verify.returncode, "FAIL  each service has all its instances" in verify.stdout) == (1, True), verify.stdout
    assert "checks failed" in verify.stderr
    host = services(checks_lab)["exits"]["instances"][0]["host"]
    assert '"exits"' in checks_lab.run(host, "cat /run/nexus-worker/restarts.json")
