"""Lose every host and the state directory, and run the commands of the runbook on other machines."""

from __future__ import annotations

import json
import shlex
import shutil
import time
from pathlib import Path
from typing import Any

from fabfile.lab import compose
from fabfile.lab.power import find_power_switch
from tests.e2e.support.backups import VOLUME, CommitWriter, postgres_service, s3_server, stored_rows, write_project
from tests.e2e.support.lab import ROOT, Lab, eventually
from tests.support.markdown import code_blocks

RUNBOOK = ROOT / "docs/runbook/whole-cluster-lost.md"
NODES = {node.name: node for node in compose.NODES}
REPLACEMENTS = {"m1": "m2", "w1": "m3"}  # host name -> the node that takes its place
POLICY = {"every": "1h", "keep": "1d"}
VOLUMES = "/var/lib/nexus-volumes"
FILES = {
    "command": ["sh", "-c", "touch /srv/uploads/started; exec sleep infinity"],
    "volumes": [{"source": "uploads", "target": "/srv/uploads", "backup": POLICY}],
}


def runbook_commands(directory: Path) -> list[list[str]]:
    """Return the runbook's commands, confirmed, with its files in `directory`, and repeated for each volume."""
    commands = []
    for line in (line for block in code_blocks(RUNBOOK) for line in block.text.splitlines()):
        words = [str(directory / word) if word.endswith(".age") else word for word in shlex.split(line)[1:]]
        words += ["--yes"] * (words[0] in ("deploy", "snapshot.restore", "volume.restore"))
        words += ["--passphrase-file", str(directory / "passphrase")] * words[0].startswith("secrets.")
        names = (VOLUME, "uploads") if "VOLUME" in words else ("",)
        commands += [[name if word == "VOLUME" else word for word in words] for name in names]
    return commands


def offsite_snapshots(lab: Lab) -> list[Any]:
    return [entry for entry in json.loads(lab.inv("snapshot.list", "--json").stdout) if entry["repository"] == "offsite"]


def lose_everything(lab: Lab) -> None:
    switch = find_power_switch((name, NODES[name].ssh) for name in REPLACEMENTS)
    assert switch
    for old, new in REPLACEMENTS.items():
        switch.power_off(old)
        lab.inventory.write_text(lab.inventory.read_text().replace(NODES[old].ssh, NODES[new].ssh))
    shutil.rmtree(lab.state)


def test_runbook_recovers_the_cluster_and_its_data(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, manager, worker = fresh_lab, REPLACEMENTS["m1"], REPLACEMENTS["w1"]
    with s3_server() as s3:
        roles, backups = {"m1": ["manager"], "w1": ["worker"]}, {"nearby": {"host": "m1"}, "offsite": s3.destination()}
        write_project(lab, roles=roles, backups=backups, services={"files": FILES})
        s3.store_keys(lab)
        database = postgres_service(lab, ["w1", worker], POLICY)
        lab.deploy()
        # The export is older than the database's volume.
        (tmp_path / "passphrase").write_text("a long passphrase for the export")
        lab.inv_ok("secrets.export", str(tmp_path / "prod.age"), "--passphrase-file", str(tmp_path / "passphrase"))
        lab.consul("m1", "kv put app/setting saved")
        lab.run("w1", f"echo photo >{VOLUMES}/uploads/photo")
        write_project(lab, roles=roles, backups=backups, services={"files": FILES, "db": database})
        lab.deploy()
        with CommitWriter(lab, "w1") as writer:
            writer.await_more()
            committed = writer.committed_before(time.time())
            lab.inv_ok("volume.backup", VOLUME, "--to", "offsite")
        lab.inv_ok("volume.backup", "uploads", "--to", "offsite", "--yes")
        published_at = json.loads(lab.consul("m1", "kv get nexus/backups/policies"))["volumes"][VOLUME]["since"]
        eventually(lambda: offsite_snapshots(lab)[0]["at"] >= published_at - 0.5)

        lose_everything(lab)
        lab.run(worker, f"mkdir -p {VOLUMES}/uploads/lost+found")  # like a new disk that is mounted there
        commands = runbook_commands(tmp_path)
        for n, command in enumerate(commands):
            if command == ["status"]:
                lab.wait_healthy(60)
            result = lab.inv(*command)
            print(f"$ {' '.join(command)}\n{result.stdout}{result.stderr[-1500:]}")
            is_first_deploy = n == commands.index(["deploy", "--yes"])
            assert result.returncode == is_first_deploy
            assert ("no service was started" in result.stderr) == is_first_deploy
            if command[0] == "snapshot.restore":
                assert all(f"volume.restore {name}" in result.stderr for name in (VOLUME, "uploads"))
                eventually(lambda: "has had data there" in lab.inv("service.list").stderr)
                assert lab.run(worker, f"cd {VOLUMES} && find *").split() == ["uploads", "uploads/lost+found"]

        assert committed <= stored_rows(lab, worker)
        assert lab.run(worker, f"cat {VOLUMES}/uploads/photo") == "photo\n"
        assert lab.consul(manager, "kv get app/setting") == "saved\n"
        lab.inv_ok("volume.backup", VOLUME)
        assert "nothing changed" in lab.deploy()
