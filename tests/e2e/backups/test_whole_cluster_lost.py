"""Rehearse the runbook on other machines while production runs. Then lose production, take over, and let it return."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from fabfile.lab import compose
from fabfile.lab.power import find_power_switch
from tests.e2e.support.backups import (
    VOLUME,
    VOLUMES,
    CommitWriter,
    S3Server,
    postgres_service,
    s3_server,
    set_secret,
    stored_rows,
    write_project,
)
from tests.e2e.support.lab import ROOT, Lab, eventually
from tests.e2e.support.public_dns import dns_server
from tests.support.markdown import code_blocks
from tests.support.restic import restic_binary

RUNBOOK = ROOT / "docs/runbook/whole-cluster-lost.md"
NODES = {node.name: node for node in compose.NODES}
REPLACEMENTS = {"m1": "m2", "w1": "m3"}  # host name -> the node that takes its place
POLICY = {"every": "1h", "keep": "1d"}
DOMAIN = "files.lab.test"
FILES = {
    "port": 8000,
    "domain": DOMAIN,
    "command": ["sh", "-c", "touch /srv/uploads/started; exec python3 -m http.server 8000 -d /srv/uploads"],
    "volumes": [{"source": "uploads", "target": "/srv/uploads", "backup": POLICY}],
}


def runbook_commands(directory: Path) -> list[list[str]]:
    """Return the runbook's commands, confirmed, with its files in `directory`, and repeated for each volume."""
    commands = []
    for line in (line for block in code_blocks(RUNBOOK) for line in block.text.splitlines()):
        words = [str(directory / word) if word.endswith(".key") else word for word in shlex.split(line)[1:]]
        words += ["--yes"] * (words[0] in ("deploy", "snapshot.restore", "volume.restore", "takeover"))
        names = (VOLUME, "uploads") if "VOLUME" in words else ("",)
        commands += [[name if word == "VOLUME" else word for word in words] for name in names]
    return commands


def offsite_snapshots(lab: Lab) -> list[Any]:
    return [entry for entry in json.loads(lab.inv("snapshot.list", "--json").stdout) if entry["repository"] == "offsite"]


def copy_project(production: Lab, directory: Path) -> Lab:
    """Return a project for the replacement nodes, without a state directory."""
    shutil.copytree(production.inventory.parent, directory, ignore=shutil.ignore_patterns(".nexus"))
    lab = Lab(directory / production.inventory.name)
    for old, new in REPLACEMENTS.items():
        text = lab.inventory.read_text()
        lab.inventory.write_text(text.replace(NODES[old].ssh, NODES[new].ssh))
    return lab


def stored_files(s3: S3Server) -> set[str]:
    """Return the names of all objects in the bucket."""
    options = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{s3.access_key}:{s3.secret_key}", "--noproxy", "*"]
    listing = subprocess.run(["curl", "-sSf", *options, s3.url], capture_output=True, text=True, check=True).stdout
    return set(re.findall("<Key>(.+?)</Key>", listing))


def test_runbook_can_be_rehearsed_and_recovers_the_cluster(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, manager, worker = fresh_lab, REPLACEMENTS["m1"], REPLACEMENTS["w1"]
    with s3_server() as s3, dns_server(lab, NODES["spare"].cluster) as dns:
        roles = {"m1": ["manager"], "w1": ["worker", "loadbalancer"]}
        backups = {"nearby": {"host": "m1"}, "offsite": s3.destination()}
        lab.inventory.write_text(lab.inventory.read_text() + dns.inventory_line() + "https: {internal: true}\n")
        write_project(lab, roles=roles, backups=backups, services={"files": FILES})
        dns.store_key()
        s3.store_keys(lab)
        database = postgres_service(lab, ["w1", worker], POLICY)
        lab.deploy()
        # The recovery key is older than the database's volume and a secret.
        lab.inv_ok("secrets.export", str(tmp_path / "prod.key"), "--recovery-key")
        set_secret(lab, "SET_LATER", "after the key was saved")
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

        lab.wait_healthy()
        eventually(lambda: all(volume["state"] == "ok" for volume in lab.status()["backups"]["volumes"].values()))
        eventually(lambda: "running_since" not in lab.consul("m1", "kv get -recurse nexus/backups/reports/"))
        eventually(lambda: not any("/locks/" in name for name in stored_files(s3)))
        before = stored_files(s3)
        assert f"lab/volume-{VOLUME}/config" in before

        production, lab = lab, copy_project(lab, tmp_path / "rehearsal")
        lab.run(worker, f"mkdir -p {VOLUMES}/uploads/lost+found")  # like a new disk that is mounted there
        commands = runbook_commands(tmp_path)
        takeover = commands.index(["takeover", "--yes"])
        (tmp_path / "restic").symlink_to(restic_binary())
        env = {"AWS_ACCESS_KEY_ID": s3.access_key, "AWS_SECRET_ACCESS_KEY": s3.secret_key}
        env |= {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NO_PROXY": "*", "no_proxy": "*"}
        for n, command in enumerate(commands[:takeover]):
            result = lab.inv(*command, env=env if command[0] == "secrets.import" else None)
            print(f"$ {' '.join(command)}\n{result.stdout}{result.stderr[-1500:]}")
            is_first_deploy = n == commands.index(["deploy", "--yes"])
            assert result.returncode == is_first_deploy
            assert ("no service was started" in result.stderr) == is_first_deploy
            if command[0] == "snapshot.restore":
                assert all(f"volume.restore {name}" in result.stderr for name in (VOLUME, "uploads"))
                eventually(lambda: "has had data there" in lab.inv("service.list").stderr)
                assert lab.run(worker, f"cd {VOLUMES} && find *").split() == ["uploads", "uploads/lost+found"]

        assert lab.secrets()["services"] == production.secrets()["services"]
        assert committed <= stored_rows(lab, worker)
        assert lab.run(worker, f"cat {VOLUMES}/uploads/photo") == "photo\n"
        assert lab.consul(manager, "kv get app/setting") == "saved\n"
        expected = ["no backups, no DNS updates: this recovered cluster has not taken over"]
        eventually(lambda: lab.status()["problems"] == expected, describe=lambda: lab.inv("status"))
        for command in (["status"], ["doctor"], ["volume.backup", VOLUME]):
            result = lab.inv(*command, env={"COLUMNS": "80"})
            print(result.stdout, result.stderr)
            assert (result.returncode, "takeover" in result.stdout + result.stderr) == (1, True)
        assert stored_files(s3) == before
        assert dns.lookup(DOMAIN) == {NODES["w1"].cluster}
        assert production.status()["healthy"]

        switch = find_power_switch((name, NODES[name].ssh) for name in REPLACEMENTS)
        assert switch
        for name in REPLACEMENTS:
            switch.power_off(name)
        for command in commands[takeover:]:
            print(lab.inv_ok(*command))
            lab.wait_healthy(90)
        lab.inv_ok("volume.backup", VOLUME)
        assert dns.lookup(DOMAIN) == {NODES[worker].cluster}

        for name in REPLACEMENTS:
            switch.power_on(name)
        eventually(lambda: production.status()["ownership"] == "superseded", 120)
        assert "has taken over" in production.inv("volume.backup", VOLUME).stderr
        assert dns.lookup(DOMAIN) == {NODES[worker].cluster}
        assert "nothing changed" in lab.deploy()
