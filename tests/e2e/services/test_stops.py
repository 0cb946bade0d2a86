"""Stops, maintenance pages and suspended jobs as cluster state, and `service.run` without an instance."""

from __future__ import annotations

import json
from typing import Any

from fabfile.lab.demo_services import DEMO_IMAGE
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.lab import Lab, eventually, extra_services, remove_volumes, service_lines, services
from tests.e2e.support.workloads import set_secret

NEVER = "0 0 29 2 *"


def application(version: str) -> str:
    """Return a site, a service with a release command, one that shares that command, and a dependent."""
    image = {"image": DEMO_IMAGE, "args": ["/bin/busybox", "sleep", "7101"], "env": {"V": version}, "stop_timeout": 1}
    entries: dict[str, Any] = {
        "site": {"command": ["python3", "-m", "http.server", "8123"], "port": 8123, "domain": "*", "env": {"V": version}},
        "owner": image | {"release": ["/bin/busybox", "sh", "-c", "echo $V >>/data/log"], "volumes": ["migrated:/data"]},
        "sharer": image | {"args": ["/bin/busybox", "sleep", "7102"]},
    }
    if version != "1":
        entries["dependent"] = {"command": ["sleep", "7103"], "depends_on": ["owner"]}
    return service_lines(entries)


def site_status(lab: Lab) -> str:
    script = "import http.client as h; c = h.HTTPConnection('127.0.0.1'); c.request('GET', '/')"
    return lab.run("lb1", f'python3 -c "{script}; print(c.getresponse().status)"').strip()


def run(lab: Lab, name: str, script: str, shell: str = "/bin/busybox sh") -> list[str]:
    result = lab.inv("service.run", name, "--", *shell.split(), "-c", script)
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


def test_stop_and_maintenance_page_survive_deploys(services_lab: Lab) -> None:
    lab, file = services_lab, services_lab.inventory.parent / "services.yml"
    with extra_services(lab, application("1")) as original:
        text = file.read_text()
        lab.inv_ok("service.maintenance", "site", "on", "--yes")
        print(lab.inv_ok("service.stop", "owner", "--yes"))
        assert not any(lab.run(host, "pgrep -f '^/bin/busybox sleep 7101' || true") for host in WORKERS)
        assert file.read_text() == text
        for command in ("plan", "status", "service.list", "deploy --yes"):
            print(output := lab.inv_ok(*command.split()))
            assert ("service.start owner" in output, "service.maintenance site off" in output) == (True, True)

        file.write_text(original + application("2"))
        print(output := lab.inv_ok("deploy", "--yes"))
        assert "owner: its release command waits" in output
        assert all(f"{name}: its new version waits until owner" in output for name in ("sharer", "dependent"))
        lab.inv_ok("service.rollback", "site", "--yes")
        lab.inv_ok("service.scale", "owner", "1", "--yes")
        eventually(lambda: all(services(lab)[name]["passing"] for name in ("site", "sharer")))
        lab.inv_ok("verify")
        overrides = lab.status()["overrides"]
        assert [(o["service"], o["kind"]) for o in overrides] == [("owner", "stopped"), ("site", "maintenance")]
        assert json.loads(lab.inv("plan", "--json").stdout)["overrides"] == overrides
        assert (site_status(lab), run(lab, "sharer", "echo $V")) == ("503", ["1"])
        assert run(lab, "owner", "echo $V; /bin/busybox cat /data/log") == ["2", "1"]

        print(lab.inv_ok("service.start", "owner"))
        assert run(lab, "owner", "/bin/busybox cat /data/log") == ["1", "2"]
        lab.inv_ok("service.maintenance", "site", "off", "--yes")
        eventually(lambda: site_status(lab) == "200" and services(lab)["dependent"]["passing"] == 1)
        lab.inv_ok("service.stop", "sharer", "--yes")
    assert not lab.consul("m1", f"kv get -recurse {keys.STOPS}").strip()
    remove_volumes(lab, "migrated")


def test_run_has_the_volume_secrets_and_network_of_an_idle_or_suspended_job(services_lab: Lab) -> None:
    lab, file = services_lab, "/srv/data/file"
    job = {
        "command": ["grep", "s3cret-91", file],
        "schedule": NEVER,
        "volumes": ["repaired:/srv/data"],
        "secrets": ["REPAIR"],
    }
    set_secret(lab, "REPAIR", "s3cret-91")
    with extra_services(lab, service_lines({"repair": job})):
        run(lab, "repair", f"echo $REPAIR >{file}", "sh")
        lab.inv_ok("service.stop", "repair", "--yes")
        lab.deploy()
        assert services(lab)["repair"]["job"]["next_due"] is None
        connect = "python3 -c \"import socket; socket.create_connection(('hello', 8080), 5)\""
        assert run(lab, "repair", f"{connect} && cat {file}", "sh") == ["s3cret-91"]
        lab.inv_ok("service.start", "repair")
        eventually(lambda: services(lab)["repair"]["job"]["next_due"] is not None)
        assert services(lab)["repair"]["job"]["history"] == []
        lab.inv_ok("service.start", "repair")
    remove_volumes(lab, "repaired")


def test_volume_commands_and_drills_work_during_a_stop(services_lab: Lab) -> None:
    lab, keeper = services_lab, {"command": ["sleep", "infinity"], "volumes": ["resting:/srv/data"]}
    with extra_services(lab, service_lines({"keeper": keeper})):
        target = next(host for host in WORKERS if host not in services(lab)["keeper"]["hosts"])
        lab.inv_ok("service.stop", "keeper", "--yes")
        run(lab, "keeper", "echo moved >/srv/data/file", "sh")
        lab.inv_ok("volume.move", "resting", target, "--yes")
        assert run(lab, "keeper", "cat /srv/data/file", "sh") == ["moved"]
        lab.inv_ok("chaos.kill-service", "--yes", "--no-load", "--target", "service:hello")
        assert services(lab)["keeper"]["instances"] == []
        lab.inv_ok("service.start", "keeper")
        assert services(lab)["keeper"]["hosts"] == [target]
    remove_volumes(lab, "resting")
