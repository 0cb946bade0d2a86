"""No command publishes a change that endangers data, unless the operator names it. The tests run in order."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support.backups import write_project
from tests.e2e.support.lab import Lab

ROLES = {"m1": ["manager", "worker"], "w1": ["worker"]}


def store(keep: str = "30d", **mount: Any) -> dict[str, Any]:
    backup = {"backup": {"every": "1h", "keep": keep, "live": True}} if keep else {}
    volume = {"source": "data", "target": "/srv/data", **backup, **mount}
    return {"command": ["sleep", "infinity"], "labels": {"host": "m1"}, "volumes": [volume]}


def configure(lab: Lab, path: str = "/srv/backups", **services: Any) -> None:
    write_project(lab, roles=ROLES, backups={"nearby": {"host": "m1", "path": path}}, services=services)


def published(lab: Lab) -> list[str]:
    return [lab.consul("m1", f"kv get -recurse nexus/{key}") for key in ("desired/", "backups/policies")]


def assert_refused(lab: Lab, risk: str, *command: str) -> None:
    before = published(lab), lab.secrets(), lab.inventory.read_text()
    result = lab.inv(*command, "--yes")
    print(f"$ {' '.join(command)}\n{result.stdout}{result.stderr}")
    assert (result.returncode, f" {risk}: " in result.stderr) == (1, True)
    assert (published(lab), lab.secrets(), lab.inventory.read_text()) == before


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab) -> Lab:
    configure(fresh_lab, db=store(), copy=store(keep=""))
    assert "--accept-risk share:data" in fresh_lab.inv("deploy", "--yes").stderr
    configure(fresh_lab, db=store())
    fresh_lab.deploy()
    return Lab(fresh_lab.inventory, verbose=False)


def test_no_command_applies_a_renamed_volume(cluster: Lab) -> None:
    configure(cluster, db=store(source="other"))
    assert cluster.data_risks() == ["detach:db:data", "backup-off:data"]
    assert "volume.rename data other" in cluster.inv("plan").stdout
    for command in ("deploy", "deploy --accept-risk backup-off:data", "service.deploy"):
        assert_refused(cluster, "detach:db:data", *command.split())
    before = published(cluster)
    for command in ("service.scale db 1", "secrets.rotate gossip"):  # they do not apply services.yml
        cluster.inv_ok(*command.split(), "--yes")
        assert published(cluster) == before


def test_no_command_applies_a_moved_repository(cluster: Lab) -> None:
    configure(cluster, path="/srv/moved", db=store())
    for command in ("deploy", "secrets.rotate gossip", "host.remove w1"):
        assert_refused(cluster, "repository:nearby", *command.split())


def test_second_writer_must_be_declared_and_its_removal_accepted(cluster: Lab, tmp_path: Path) -> None:
    cluster.inv_ok("snapshot.save", snapshot := str(tmp_path / "snapshot"))
    configure(cluster, db=store(), copy=store(keep=""))
    assert_refused(cluster, "share:data", "deploy")
    configure(cluster, db=store(writers=["db", "copy"]), copy=store(keep=""))
    cluster.deploy()
    assert_refused(cluster, "remove:copy", "snapshot.restore", snapshot)
    cluster.inv_ok("snapshot.restore", snapshot, "--yes", "--accept-risk", "remove:copy")


def test_saved_plan_does_not_accept_shorter_retention(cluster: Lab, tmp_path: Path) -> None:
    configure(cluster, db=store(keep="1h"))
    cluster.inv("plan", "--out", plan := str(tmp_path / "plan"))
    assert_refused(cluster, "backup-keep:data", "deploy", plan)
    cluster.inv_ok("deploy", plan, "--yes", "--accept-risk", "backup-keep:data")
    assert json.loads(cluster.consul("m1", "kv get nexus/backups/policies"))["volumes"]["data"]["keep"] == 3600
    assert "backup-keep:data" in cluster.inv_ok("audit", "--json")
    assert_refused(cluster, "backup-keep:data", "deploy", "--accept-risk", "backup-keep:data")


def test_rollbacks_are_checked(cluster: Lab) -> None:
    configure(cluster, path="/srv/moved", db=store(target="/srv/new"))
    cluster.inv_ok("deploy", "--yes", "--accept-risk", "detach:db:data,repository:nearby")
    assert_refused(cluster, "backup-host:m1", "host.rollback", "--hosts", "m1")
    assert_refused(cluster, "detach:db:data", "service.rollback", "db")
    cluster.inv_ok("service.rollback", "db", "--yes", "--accept-risk", "detach:db:data")
    assert cluster.data_risks() == []


def test_deploy_that_starts_consul_publishes_no_unplanned_risk(cluster: Lab) -> None:
    configure(cluster, path="/srv/moved", web={"command": ["sleep", "infinity"]})
    before = published(cluster)
    cluster.run("m1", "systemctl stop consul")
    result = cluster.inv("deploy", "--yes")
    assert (result.returncode, "remove:db" in result.stderr) == (1, True), result.stderr
    assert published(cluster) == before
    cluster.deploy_accepting_risks()
    cluster.eventually("m1", "! systemctl is-active nexus-svc-db")
