"""Crash loops and their causes, as real systemd and Docker report them."""

from __future__ import annotations

from fabfile.lab import service_image as images
from tests.e2e.support.lab import Lab, eventually, lines_of, more_services, services

# Each program stays up long enough to count as ready.
_COMMAND = "import time; time.sleep(12); raise SystemExit(3)"
_CONTAINER = "/bin/busybox sleep 12; exec /bin/busybox dd if=/dev/zero of=/dev/null bs=200M count=1"


def test_a_crash_loop_is_unhealthy_and_names_its_cause(services_lab: Lab) -> None:
    crashing = {
        "exits": {"command": ["python3", "-c", _COMMAND]},
        "hungry": {"image": images.IMAGE, "args": ["/bin/busybox", "sh", "-c", _CONTAINER], "memory": "48M"},
    }
    causes = {"exits": "exit code 3", "hungry": "out of memory at the limit of 48M"}

    def both_loop() -> bool:
        found = services(services_lab)
        restarts = {name: found[name]["instances"][0]["restarts"] for name in causes}
        return all(restarts[name]["loop"] and restarts[name]["causes"] == cause for name, cause in causes.items())

    with more_services(services_lab, lines_of(crashing)):
        eventually(both_loop, 90, lambda: services(services_lab))
        status = services_lab.inv("status")
        assert status.returncode == 1
        assert all(cause in " ".join(status.stderr.split()) for cause in causes.values())
