"""Retain a volume's data and read its backups while its name and its service change."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any

from tests.e2e.support.backups import write_project
from tests.e2e.support.lab import Lab, eventually

VOLUMES = "/var/lib/nexus-volumes"


def configure(lab: Lab, volume: str, *others: str, version: str = "2") -> None:
    db = {
        "command": ["sleep", "infinity"],
        "env": {"VERSION": version},
        "volumes": [{"source": volume, "target": "/srv/data", "backup": {"every": "1d", "keep": "7d"}}, *others],
        "release": ["sh", "-c", "echo released >>/srv/data/note"],
        "backup": ["cat", "/srv/data/note"],
        "restore": ["tee", "/srv/data/note"],
    }
    write_project(lab, roles={"m1": ["manager", "worker"]}, backups={"nearby": {"host": "m1"}}, services={"db": db})


def run(lab: Lab, *arguments: str) -> str:
    result = lab.inv(*arguments)
    print("$", *arguments, f"\n{result.stderr}{result.stdout}")
    assert result.returncode == 0
    return result.stdout


def backups(lab: Lab, volume: str) -> Any:
    return json.loads(lab.inv("volume.backups", volume, "--json").stdout)["backups"]


def test_dump_outlives_a_killed_rename_and_a_second_volume(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, rename = fresh_lab, ("volume.rename", "data", "notes", "--yes")
    configure(lab, "data", version="1")
    lab.deploy()
    eventually(lambda: backups(lab, "data"))
    (first,) = backups(lab, "data")
    configure(lab, "data")
    lab.deploy()

    lab.kill_at("copying the backups", *rename)
    lab.kill_at("is still assigned|is (active|deactivating)|has it open|renamed to", *rename)
    configure(lab, "notes")
    run(lab, *rename)

    assert lab.run("m1", f"ls {VOLUMES}; cat {VOLUMES}/notes/note").split() == ["notes", "released", "released"]
    run(lab, "plan")  # its exit code is 0 only without changes
    eventually(lambda: len(backups(lab, "notes")) == 2 and lab.inv("volume.list").returncode == 0)
    copied = backups(lab, "notes")[0]
    assert copied["at"] == first["at"]
    run(lab, "service.rollback", "db", "--yes")
    run(lab, "volume.rename", "notes", "ledger", "--yes")
    configure(lab, "ledger")
    run(lab, "plan")

    configure(lab, "ledger", "data:/srv/other")
    lab.deploy()
    assert lab.run("m1", f"ls -A {VOLUMES}/data") == ""
    dump = backups(lab, "ledger")[0]["id"]
    run(lab, "volume.restore", "ledger", "--at", dump, "--yes")
    assert lab.run("m1", f"cat {VOLUMES}/ledger/note").split() == ["released"]

    lab.run("m1", "systemctl stop consul")
    try:
        run(lab, "volume.download", "ledger", str(tmp_path / "dump.gz"), "--at", dump)
    finally:
        lab.run("m1", "systemctl start consul")
    assert gzip.decompress((tmp_path / "dump.gz").read_bytes()) == b"released\n"
