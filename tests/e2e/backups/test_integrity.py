"""A damaged repository and a shrunk backup are found without a drill, are reported, and can be resolved."""

from __future__ import annotations

import json
from typing import Any

from tests.e2e.support.backups import write_project
from tests.e2e.support.lab import Lab, eventually
from tests.support.alert_receivers import http_receiver

OPERATOR = "198.18.7.1"  # this machine's address on the lab network
DATA, REPOSITORIES = "/var/lib/nexus-volumes/data", "/srv/backups"
FILES = {
    "command": ["busybox", "httpd", "-f", "-p", "7000", "-h", "/srv/data"],
    "port": 7000,
    "volumes": [{"source": "data", "target": "/srv/data", "backup": {"every": "1d", "keep": "7d", "live": True}}],
}
CHECKSUMS = f"cd {DATA} && sha256sum *"
DAMAGE = f"dd if=/dev/zero of=$(ls -S {REPOSITORIES}/volume-data/data/*/* | head -1) bs=1 seek=999 count=16 conv=notrunc"


def repository(lab: Lab) -> Any:
    return next(v["backup"] for v in json.loads(lab.inv("volume.list", "--json").stdout) if v["backup"])["destinations"][
        "near"
    ]


def back_up(lab: Lab, *findings: str) -> str:
    """Take a backup, wait until exactly these findings are open, and return its ID."""
    (backup,) = json.loads(lab.inv("volume.backup", "data", "--json").stdout)["backups"]
    eventually(lambda: tuple(f["kind"] for f in repository(lab)["findings"]) == findings, 90, lambda: repository(lab))
    return str(backup["id"])


def run(lab: Lab, code: int, *args: str) -> str:
    result = lab.inv(*args, timeout=200)
    print("$", *args, f"\n{result.stderr}{result.stdout}")
    assert result.returncode == code
    return result.stderr + result.stdout


def test_damage_and_a_shrink_are_reported_until_they_are_resolved(fresh_lab: Lab) -> None:
    lab, roles = fresh_lab, {"m1": ["manager"], "w1": ["worker"]}
    with http_receiver(OPERATOR) as posted:
        write_project(lab, roles=roles, backups={"near": {"host": "m1", "path": REPOSITORIES}}, services={"files": FILES})
        alerts = {"webhook": {"url": f"{posted.address}/hook"}, "rules": {"disk": False}}  # the nodes share one disk
        lab.inventory.write_text(f"{lab.inventory.read_text()}alerts: {json.dumps(alerts)}\n")
        lab.deploy()
        original = lab.run("w1", f"for f in a b c; do head -c 300K /dev/urandom >{DATA}/$f; done; {CHECKSUMS}")
        first = back_up(lab)

        lab.run("m1", DAMAGE)
        back_up(lab, "damaged")
        assert "volume.check data --repair" in run(lab, 1, "status")
        assert "--at ID" in lab.inv("volume.restore", "data", "--yes").stderr
        assert "damaged and not restored" in run(lab, 0, "volume.restore", "data", "--at", first, "--partial", "--yes")
        assert [line in original for line in lab.run("w1", CHECKSUMS).splitlines()] == [True, True]
        eventually(lambda: "is damaged" in str(posted.json("/hook")))
        lab.run("w1", f"cp {DATA}.replaced-*/? {DATA}")
        run(lab, 0, "volume.check", "data", "--repair", "--yes")

        lab.run("w1", f"rm {DATA}/?")
        back_up(lab, "shrunk")
        run(lab, 1, "volume.list")
        assert "have shrunk" in lab.inv("volume.restore", "data", "--yes").stderr
        run(lab, 1, "chaos.restore-volume", "data", "--yes")
        run(lab, 0, "volume.restore", "data", "--at", first, "--yes")  # the repair has completed it again
        assert lab.run("w1", CHECKSUMS) == original
        back_up(lab)
        assert "restore drill" in run(lab, 1, "status")

        lab.run("w1", f"rm {DATA}/a {DATA}/b")
        back_up(lab, "shrunk")
        run(lab, 0, "volume.check", "data", "--accept", "--yes")
        run(lab, 0, "volume.check", "_consul")
        assert lab.status()["problems"] == []
