"""`depends_on` and a shared release command on the lab."""

from __future__ import annotations

from fabfile.lab import demo_services
from tests.e2e.support.lab import Lab, extra_services, service_lines, services

IMAGE = "nexus-lab/order:1"  # a name of its own, so that the lab's other containers do not share the release command
SHELL = "/bin/busybox"


def application(version: int, migrate: str = "true", start_store: str = "sleep 3") -> str:
    """Return services.yml lines for a store that starts slowly, and two services whose release command connects to it."""
    app = {
        "image": IMAGE,
        "args": [SHELL, "sleep", "86400"],
        "env": {"VERSION": version},
        "labels": {"host": "w1"},
        "depends_on": ["store"],
        "release": [SHELL, "sh", "-c", f"{SHELL} wget -qO /dev/null http://store:8098/ && {migrate} && echo migrated"],
    }
    store = {"command": ["sh", "-c", f"{start_store}; exec python3 -m http.server 8098"], "port": 8098}
    return service_lines({"store": store, "shop": app, "tasks": app})


def running_versions(lab: Lab) -> set[str]:
    command = (SHELL, "sh", "-c", "echo $VERSION")
    return {lab.inv("service.exec", name, "--", *command).stdout.strip() for name in ("shop", "tasks")}


def test_version_waits_for_its_dependency_and_one_release_command(services_lab: Lab) -> None:
    lab, file = services_lab, services_lab.inventory.parent / "services.yml"
    lab.run("w1", f"docker tag {demo_services.DEMO_IMAGE} {IMAGE}")
    since = lab.run("w1", "date +%s").strip()
    try:
        with extra_services(lab, application(1)) as before:
            for text, reason in (
                (application(2, migrate="exit 3"), "the release command of shop"),
                (application(3, start_store="exit 1"), "store was reverted"),
            ):
                file.write_text(before + text)
                result = lab.inv("service.deploy", "--yes")
                assert result.returncode == 1, result.stderr
                assert reason in services(lab)["tasks"]["waiting_reason"]
                assert running_versions(lab) == {"1"}
            file.write_text(before + application(4))
            lab.inv_ok("service.deploy", "--yes")
            assert running_versions(lab) == {"4"}
            log = lab.run("w1", f"journalctl -o cat --since @{since} -u nexus-release-shop -u nexus-release-tasks")
            assert log.splitlines().count("migrated") == 2
    finally:
        lab.run("w1", f"docker rmi {IMAGE}", check=False)
