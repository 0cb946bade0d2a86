"""A cluster of an older format is refused, and docs/guides/carry-over.md moves its data to a new one."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.baseline import Baseline
from tests.e2e.support.instances import http_get, instance
from tests.e2e.support.lab import Lab, service_lines
from tests.support.toolkit_releases import checked_out

_OLD_COMMIT = "39f0c0e9d4592fdb7545cefbbc4d89481f8742c5"
_HOSTS = "\nhosts:\n  m1: {ssh: 127.0.7.1, roles: [manager, worker, loadbalancer]}\n"
_STORE = {
    "command": ["busybox", "httpd", "-f", "-p", "8090", "-h", "/srv/data"],
    "port": 8090,
    "volumes": ["data:/srv/data"],
}
_WRITE = ("service.exec", "store", "--", "sh", "-c")
_COMMANDS = (
    "status",
    "deploy --yes",
    "rollback --yes",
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
        assert "volume.backup NAME FILE" in result.stderr, command
    assert (lab.run("m1", checksums), lab.secrets()) == before


def test_older_cluster_is_refused_and_its_data_is_carried_over(baseline: Baseline, tmp_path: Path) -> None:
    lab = baseline.new_nodes()
    lab.inventory.write_text(lab.inventory.read_text().partition("\nhosts:")[0] + _HOSTS)
    lab.inventory.with_name("services.yml").write_text("services:\n" + service_lines({"store": _STORE}))
    passphrase, backup = tmp_path / "passphrase", str(tmp_path / "data.tar.gz")
    passphrase.touch(0o600)
    passphrase.write_text("a long passphrase for the export\n")
    export = (str(tmp_path / "secrets.age"), "--passphrase-file", str(passphrase))

    with checked_out(_OLD_COMMIT, tmp_path / "toolkit") as old:
        lab.deploy_from(old)
        lab.inv_from(old, "secrets.set", "PASSWORD", "--file", str(passphrase))
        secrets = lab.secrets()
        assert_refused(lab)
        lab.inv_from(old, *_WRITE, "echo saved >/srv/data/note")
        lab.inv_from(old, "volume.backup", "data", backup, "--live", "--yes")
        lab.inv_from(old, *_WRITE, "echo latest >/srv/data/note")
        lab.inv_from(old, "secrets.export", *export)
        lab.run("m1", "systemctl stop consul")
        assert_refused(lab)
        lab.inv_from(old, "destroy", "--yes", "--cluster", "lab")

    lab.inv_ok("secrets.import", *export)
    lab.inv_ok("deploy", "--yes")
    assert all(lab.secrets()[key] == secrets[key] for key in ("services", "snapshots"))
    assert http_get(lab, instance(lab, "store"), "/note").strip() == "latest"
    lab.inv_ok("volume.restore", "data", backup, "--yes")
    assert http_get(lab, instance(lab, "store"), "/note").strip() == "saved"
