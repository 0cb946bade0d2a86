"""This toolkit changes no cluster that the next minor release has deployed, until its hosts are rolled back."""

from __future__ import annotations

import shutil
from pathlib import Path

from fabfile.common.version import VERSION
from fabfile.session.agent_versions import CURRENT_VERSION
from fabfile.session.facts.paths import AGENT_ZIPAPP
from tests.e2e.support.backups import write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.lab import ROOT, Lab

_NEXT = f"{CURRENT_VERSION[0]}.{CURRENT_VERSION[1] + 1}"


def copy_as_next_release(directory: Path) -> Path:
    for name in ("fabfile", "remote_agents", "templates"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    file = directory / "fabfile/common/version.py"
    file.write_text(file.read_text().replace(VERSION, f"{_NEXT}.0"))
    return directory


def assert_refused(lab: Lab, hosts: str, *arguments: str) -> None:
    result = lab.inv(*arguments, "--yes")
    assert result.returncode == 1, result
    assert f"{hosts}: the agents are from Nexus Ops {_NEXT}," in result.stderr, result


def test_newer_cluster_is_refused_until_all_hosts_are_rolled_back(baseline: Baseline, tmp_path: Path) -> None:
    lab, newer, plan = baseline.new_nodes(), copy_as_next_release(tmp_path / "newer"), str(tmp_path / "plan.json")
    roles = {"m1": ["manager"], "w1": ["worker"]}
    write_project(lab, roles=roles, backups={}, services={"idle": {"command": ["sleep", "infinity"]}})
    lab.deploy()
    lab.inv_ok("plan", "--out", plan)
    lab.inv_from(newer, "deploy", "--hosts", "w1", "--yes")
    assert_refused(lab, "w1", "deploy", "--hosts", "m1")

    lab.deploy_from(newer)
    inventory, secrets = lab.inventory.read_text(), lab.secrets()
    for command in (
        ["deploy"],
        ["deploy", plan],
        ["service.deploy"],
        ["service.rollback", "idle"],
        ["add-worker", "127.0.7.7", "--fingerprint", fingerprint(lab, "spare")],
        ["secrets.rotate", "tokens"],
    ):
        assert_refused(lab, "m1, w1", *command)
    for command in (
        ["service.scale", "idle", "2"],
        ["host.remove", "w1"],
        ["snapshot.restore", "latest"],
        ["host.drain", "w1"],
        ["volume.move", "data", "w1"],
    ):
        assert_refused(lab, "m1", *command)
    assert (lab.inventory.read_text(), lab.secrets()) == (inventory, secrets)
    assert f"nexus-agents {_NEXT}." in lab.run("w1", f"python3 {AGENT_ZIPAPP} --version")

    lab.wait_healthy()
    assert "idle" in lab.inv_ok("service.list")
    planned = lab.inv("plan", "--brief")
    assert planned.returncode == 2, planned
    assert f"Nexus Ops {_NEXT}," in planned.stderr, planned

    lab.inv_ok("host.rollback", "--hosts", "m1", "--yes")
    assert_refused(lab, "w1", "deploy")
    lab.inv_ok("host.rollback", "--hosts", "w1", "--yes")
    write_project(lab, roles=roles, backups={}, services={"idle": {"command": ["sleep", "1d"]}})
    assert "deployed:" in lab.deploy()
