"""host.replace and host.add on the lab, under load: new machines take over existing names, and managers join."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.lab import demo_services
from tests.e2e.support.cluster_state import fingerprint, member_node, voters
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import _WIPE, Lab, consul_pids, eventually

HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
_NEW_KEYS = "rm /etc/ssh/ssh_host_*; ssh-keygen -A; systemctl restart ssh"


@pytest.fixture
def replace_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab, with w1 moved back to its original machine afterwards."""
    lab, before = services_lab, services_lab.inventory.read_text()
    demo_services.ensure_demo_image(["spare"])
    yield lab
    if lab.inventory.read_text() != before:
        _replace(lab, "w1", "127.0.7.4")
        assert lab.inventory.read_text() == before
    demo_services.ensure_demo_image(["w1"])
    lab.wait_healthy()


def _replace(lab: Lab, name: str, address: str) -> str:
    node = "spare" if address == "127.0.7.7" else name
    return lab.inv_ok("host.replace", name, address, "--yes", "--fingerprint", fingerprint(lab, node), timeout=300)


def test_plan_refuses_host_rename_and_removal_of_busy_worker_role(services_lab: Lab, tmp_path: Path) -> None:
    lab, line = services_lab, "  w1: {ssh: 127.0.7.4, roles: [worker]}"
    renamed = lab.variant(tmp_path, line, line.replace("w1", "web1")).inv("plan", "--brief")
    assert (renamed.returncode, "was deployed as w1" in renamed.stderr) == (1, True)
    assert "inv host.remove w1" in " ".join(renamed.stderr.split())
    lab.inv_ok("host.drain", "w2", "--yes")  # so that w1 runs an instance
    try:
        eventually(lambda: "nexus-svc-hello" in lab.run("w1", "systemctl list-units 'nexus-svc-*'"))
        demoted = lab.variant(tmp_path, line, line.replace("worker", "loadbalancer")).inv("plan", "--brief")
        assert (demoted.returncode, "w1 would lose the worker role, but still runs" in demoted.stderr) == (1, True)
    finally:
        lab.inv("host.undrain", "w2")


def test_killed_replace_resumes(replace_lab: Lab) -> None:
    """Each run is killed at a later step."""
    lab, args = replace_lab, ("host.replace", "w1", "127.0.7.7", "--yes", "--fingerprint", fingerprint(replace_lab, "spare"))
    steps = ("w1: leaving Consul", "w1: (stop|remove) ", "hosts.yml: w1 is at ", r"m\d +done: ", "w1 +placing files")
    kill_at_each(lab, steps, *args)
    lab.inv_ok(*args, timeout=300)
    assert member_node(lab, "w1") == "spare"
    lab.wait_healthy()


@pytest.fixture
def lab_with_reinstalled_m3(services_lab: Lab) -> Iterator[Lab]:
    """The lab with m3 wiped and given new SSH host keys. The original keys are restored afterwards."""
    lab, known_hosts = services_lab, services_lab.inventory.parent / "known_hosts"
    before = known_hosts.read_bytes()
    lab.run("m3", "mkdir -p /root/keys; cp -p /etc/ssh/ssh_host_* /root/keys/")
    lab.run("m3", _WIPE, check=False)
    lab.run("m3", _NEW_KEYS)
    eventually(lambda: "failed" in lab.run("m1", "consul members | grep '^m3 '"))
    yield lab
    lab.run("m3", "rm /etc/ssh/ssh_host_*; cp -p /root/keys/* /etc/ssh/; rm -r /root/keys; systemctl restart ssh")
    known_hosts.write_bytes(before)
    lab.deploy()
    lab.wait_healthy()


def test_reinstalled_manager_rejoins_as_voter(lab_with_reinstalled_m3: Lab) -> None:
    """It keeps its name and address. Its new host key must be confirmed first."""
    lab, before = lab_with_reinstalled_m3, lab_with_reinstalled_m3.inventory.read_text()
    unconfirmed = lab.inv("host.replace", "m3", "--yes")
    assert (unconfirmed.returncode, fingerprint(lab, "m3") in unconfirmed.stderr) == (1, True)
    with LoadGenerator(HELLO, rate=10) as load:
        lab.inv_ok("host.replace", "m3", "--yes", "--fingerprint", fingerprint(lab, "m3"), timeout=300)
        assert voters(lab) == {"m1", "m2", "m3"}
    assert lab.inventory.read_text() == before
    assert not load.failed(), load.failed()[:5]
    assert "PASS" in lab.inv_ok("verify", "--history")


def test_replaced_manager_becomes_voter_and_restarts_no_other_agent(services_lab: Lab) -> None:
    """The new machine takes over the mesh address, so the configuration of the other Consul agents does not change."""
    lab, before, pids = services_lab, services_lab.inventory.read_text(), consul_pids(services_lab)
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            output = _replace(lab, "m3", "127.0.7.7")
        assert (voters(lab), member_node(lab, "m3")) == ({"m1", "m2", "m3"}, "spare")
        assert consul_pids(lab) == {**pids, "m3": "0"}
        assert "no leader while" not in output
        assert not load.failed(), load.failed()[:5]
    finally:
        if lab.inventory.read_text() != before:
            _replace(lab, "m3", "127.0.7.3")
    assert lab.inventory.read_text() == before
    lab.wait_healthy()


def test_fourth_manager_is_added_and_removed(services_lab: Lab) -> None:
    """host.add notes that an even number tolerates no more failures. A second run changes nothing."""
    lab, before = services_lab, services_lab.inventory.read_text()
    args = ("host.add", "127.0.7.7", "--roles", "manager", "--label", "rack=b", "--yes")
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            output = lab.inv_ok(*args, "--fingerprint", fingerprint(lab, "spare"), timeout=300)
            assert "4 managers with m4: 1 may fail, as with 3" in output
            assert voters(lab) == {"m1", "m2", "m3", "m4"}
            assert "m4: {ssh: 127.0.7.7, roles: [manager], labels: {rack: b}}" in lab.inventory.read_text()
            assert "nothing changed" in lab.inv_ok(*args)
        assert not load.failed(), load.failed()[:5]
    finally:
        lab.inv("host.remove", "m4", "--yes", timeout=300)
    assert lab.inventory.read_text() == before
    assert voters(lab) == {"m1", "m2", "m3"}


def test_replaced_machine_can_take_its_name_back(replace_lab: Lab) -> None:
    before = replace_lab.inventory.read_text()
    with LoadGenerator(HELLO, rate=10) as load:
        _replace(replace_lab, "w1", "127.0.7.7")
        _replace(replace_lab, "w1", "127.0.7.4")
    assert replace_lab.inventory.read_text() == before
    assert member_node(replace_lab, "w1") == "w1"
    assert load.failed() == []
