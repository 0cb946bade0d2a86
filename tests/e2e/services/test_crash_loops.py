"""Crash loops and their causes, as real systemd and Docker report them."""

from __future__ import annotations

from fabfile.lab import demo_services
from tests.e2e.support.lab import Lab, eventually, service_lines, services

# Each program stays up long enough to count as ready.
_COMMAND = "import time; time.sleep(12); raise SystemExit(3)"
_CONTAINER = "/bin/busybox sleep 12; exec /bin/busybox dd if=/dev/zero of=/dev/null bs=200M count=1"
_SLOW = "sleep 25; touch /tmp/ready; exec sleep infinity"  # the deploy is still waiting when the others crash


def test_crash_loop_is_unhealthy_and_reports_its_cause(services_lab: Lab) -> None:
    crashing = {
        "exits": {"command": ["python3", "-c", _COMMAND]},
        "hungry": {"image": demo_services.DEMO_IMAGE, "args": ["/bin/busybox", "sh", "-c", _CONTAINER], "memory": "48M"},
        "slow": {"command": ["sh", "-c", _SLOW], "check": {"exec": ["test", "-e", "/tmp/ready"]}},
    }
    causes = {"exits": "exit code 3", "hungry": "out of memory at the limit of 48M"}

    def both_are_crash_looping() -> bool:
        listed = services(services_lab)
        restarts = {name: listed[name]["instances"][0]["restarts"] for name in causes}
        return all(restarts[name]["crash_loop"] and restarts[name]["causes"] == cause for name, cause in causes.items())

    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    file.write_text(before + service_lines(crashing))
    try:
        deploy = services_lab.inv("service.deploy", "--yes", timeout=400)
        assert (deploy.returncode, "exit code 3" in deploy.stderr) == (1, True), deploy.stderr
        eventually(both_are_crash_looping, 90, lambda: services(services_lab))
        status = services_lab.inv("status")
        assert status.returncode == 1
        assert all(cause in " ".join(status.stdout.split()) for cause in causes.values())
        host = services(services_lab)["exits"]["instances"][0]["host"]
        assert '"exits"' in services_lab.run(host, "cat /run/nexus-worker/restarts.json")
    finally:
        file.write_text(before)
        services_lab.deploy()
