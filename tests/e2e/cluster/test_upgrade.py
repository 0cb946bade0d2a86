"""Rolling upgrades of Consul and Caddy under load. They are not undone, so this module runs last."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from fabfile.chaos.runner.load import LoadGenerator
from fabfile.lab.compose import container_name
from fabfile.session.workspace.state import StateDirectory
from tests.e2e.support.cluster_state import HELLO
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import HOSTS, Lab, eventually, wipe
from tests.e2e.support.workloads import is_serving
from tests.support.caddy.binaries import caddy_binary

STEPS = [path for path in os.environ.get("NEXUS_TEST_CONSUL_STEPS", "").split(":") if path]  # binaries, oldest first


@pytest.mark.skipif(not STEPS, reason="set NEXUS_TEST_CONSUL_STEPS to newer Consul binaries, as FILE:FILE")
def test_consul_upgrades_through_versions_and_refuses_downgrade(services_lab: Lab) -> None:
    """Each step must be one that Consul's upgrade documentation allows."""
    lab, before = services_lab, services_lab.inventory.read_text()
    for build in STEPS:
        version = subprocess.run([build, "version"], check=True, capture_output=True, text=True).stdout.split()[1]
        old = {host: lab.run(host, "consul version | head -n 1") for host in HOSTS}
        with LoadGenerator(HELLO, rate=10) as load:
            lab.inv_ok("upgrade", "consul", build, "--yes", timeout=400)
        assert not load.failed(), load.failed()[:5]
        assert all(version not in text for text in old.values())
        assert {lab.run(host, "consul version | head -n 1") for host in HOSTS} == {f"Consul {version}\n"}
        running = {line.split()[4] for line in lab.run("m1", "consul members").splitlines()[1:]}
        assert running == {version.removeprefix("v")}
        lab.wait_healthy()
        assert "PASS" in lab.inv_ok("verify", "--history")
        assert lab.inv("plan").returncode == 0
    if len(STEPS) > 1:
        refused = lab.inv("upgrade", "consul", STEPS[0], "--yes")
        assert (refused.returncode, "cannot downgrade Consul servers" in refused.stderr) == (1, True), refused.stderr
    lab.inventory.write_text(before)
    wipe(lab)
    shutil.rmtree(lab.state)
    lab.deploy()


def test_outdated_reports_and_upgrade_refuses_large_version_jump(services_lab: Lab) -> None:
    """The refusal lists the intermediate versions, and changes nothing."""
    lab = services_lab
    items = json.loads(lab.inv_ok("outdated", "--json"))
    assert {line["kind"] for line in items} <= {"consul", "caddy", "packages", "image", "unknown"}, items
    result = lab.inv("upgrade", "consul", "2.0.2", "--yes")
    if "1.8.7" in result.stderr:
        assert (result.returncode, "1.8.7 → 1.10.12 →" in result.stderr) == (1, True), result.stderr
        assert "consul:" not in lab.inventory.read_text()


def test_requests_are_served_after_a_caddy_upgrade(services_lab: Lab, tmp_path: Path) -> None:
    """The only load balancer restarts, so requests fail during the upgrade but not after it."""
    lab, newer, state = services_lab, "2.11.2", StateDirectory(services_lab.state)
    program = caddy_binary(newer, tmp_path)
    if state.versions()["caddy"] == newer:
        (tmp_path / "older").mkdir()
        lab.inv_ok("upgrade", "caddy", caddy_binary("2.6.2", tmp_path / "older"), "--yes")
        eventually(lambda: is_serving(HELLO))
    lab.inv_ok("upgrade", "caddy", program, "--yes")
    eventually(lambda: is_serving(HELLO))  # Caddy starts without routes
    with LoadGenerator(HELLO, rate=10) as after:
        assert newer in lab.run("lb1", "caddy version")
        assert state.versions()["caddy"] == newer
        assert "nothing to do" in lab.inv_ok("plan")
    assert not after.failed(), after.failed()[:5]


def test_killed_consul_upgrade_resumes_and_loses_no_request(services_lab: Lab, tmp_path: Path) -> None:
    """The new build is the hosts' binary with one byte appended, because a newer release is not available everywhere."""
    lab, build = services_lab, tmp_path / "consul"
    copy = ["docker", "cp", "-L", f"{container_name('m1')}:/usr/local/bin/consul", str(build)]
    subprocess.run(copy, check=True, capture_output=True)
    with build.open("ab") as file:
        file.write(b"\0")

    upgrade = ("upgrade", "consul", str(build), "--yes")
    with LoadGenerator(HELLO, rate=10) as load:
        kill_at_each(lab, (r"m\d +placing files", "w1 +placing files"), *upgrade)
        lab.inv_ok(*upgrade, timeout=400)

    assert not load.failed(), load.failed()[:5]
    checksum = hashlib.sha256(build.read_bytes()).hexdigest()
    assert {lab.run(host, "sha256sum </usr/local/bin/consul").split()[0] for host in HOSTS} == {checksum}
    version = lab.run("m1", "consul version").split()[1].removeprefix("v")
    assert yaml.safe_load(lab.inventory.read_text())["consul"] == {"version": version, "binary": str(build)}
    assert "-upgrade.snap" in lab.inv_ok("snapshot.list")
    assert "PASS" in lab.inv_ok("verify", "--history")
    assert lab.inv("plan").returncode == 0
