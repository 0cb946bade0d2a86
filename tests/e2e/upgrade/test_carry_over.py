"""A cluster of an older format is refused, and docs/guides/upgrade.md moves its data to a new one."""

from __future__ import annotations

import json
from pathlib import Path

from tests.e2e.support.backups import REPOSITORIES, write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab
from tests.e2e.upgrade.store import STORE, WRITE, served_note
from tests.support.toolkit_releases import BEFORE_FORMATS, checked_out

_ROLES = {"m1": ["manager", "worker", "loadbalancer"]}
_COMMANDS = (
    "status",
    "deploy --yes",
    "host.rollback --yes",
    "service.restart store --yes",
    "secrets.rotate tokens --yes",
    "host.exec m1 -- touch /etc/nexus/changed",
    "destroy --volumes --yes --cluster lab",
)


def assert_refused(lab: Lab) -> None:
    checksums = "find /etc/nexus /etc/consul.d -type f -exec sha256sum {} + | sort"
    before = lab.run("m1", checksums), lab.secrets()
    for command in _COMMANDS:
        result = lab.inv(*command.split())
        assert result.returncode != 0, command
        assert "deployed by an older version" in result.stderr, (command, result.stdout, result.stderr)
        assert "reference/maintenance" in result.stderr, command
    assert (lab.run("m1", checksums), lab.secrets()) == before


def test_older_cluster_is_refused_and_its_data_is_carried_over(baseline: Baseline, tmp_path: Path) -> None:
    lab = baseline.new_nodes()
    write_project(lab, roles=_ROLES, backups={"nearby": {"host": "m1", "path": REPOSITORIES}}, services={"store": STORE})
    passphrase, backup = tmp_path / "passphrase", str(tmp_path / "data.tar.gz")
    passphrase.touch(0o600)
    passphrase.write_text("a long passphrase for the export\n")
    export = (str(tmp_path / "secrets.age"), "--passphrase-file", str(passphrase))

    with checked_out(BEFORE_FORMATS, tmp_path / "toolkit") as old:
        lab.deploy_from(old)
        lab.inv_from(old, "secrets.set", "PASSWORD", "--file", str(passphrase))
        secrets = lab.secrets()
        assert_refused(lab)
        lab.inv_from(old, *WRITE, "echo archived >/srv/data/note")
        archived, _ = json.JSONDecoder().raw_decode(lab.inv_from(old, "volume.backup", "data", "--json"))
        lab.eventually("m1", f"ls {REPOSITORIES}/consul/snapshots | grep -q .")
        lab.inv_from(old, *WRITE, "echo saved >/srv/data/note")
        lab.inv_from(old, "volume.backup", "data", backup, "--live", "--yes")
        lab.inv_from(old, *WRITE, "echo latest >/srv/data/note")
        lab.inv_from(old, "secrets.export", *export)
        lab.run("m1", "systemctl stop consul")
        assert_refused(lab)
        lab.inv_from(old, "destroy", "--yes", "--cluster", "lab")

    lab.inv_ok("secrets.import", *export)
    for command, hint in (("deploy", "snapshot.restore none"), ("snapshot.restore latest", "from an older version")):
        refused = lab.inv(*command.split(), "--yes")
        assert (refused.returncode, hint in refused.stderr) == (1, True), refused.stderr
    lab.inv_ok("snapshot.restore", "none", "--yes")
    lab.inv_ok("deploy", "--yes")
    assert all(lab.secrets()[key] == secrets[key] for key in ("services", "snapshots"))
    assert served_note(lab) == "latest"
    lab.inv_ok("volume.restore", "data", backup, "--yes")
    assert served_note(lab) == "saved"
    lab.inv_ok("volume.restore", "data", "--at", archived["backups"][0]["id"], "--yes")
    assert served_note(lab) == "archived"
    lab.inv_ok("takeover", "--yes")
    lab.inv_ok("volume.backup", "data")
    lab.wait_healthy()
    lab.inv_ok("verify")
    lab.inv_ok("volume.list")
