"""host.replace and host.remove for hosts that are lost for good. The tests do not restore the cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadGenerator
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import HELLO, assert_members, fingerprint, members, voters
from tests.e2e.support.lab import HOSTS, Lab, eventually, wipe


@pytest.fixture(scope="module", autouse=True)
def _discard_cluster(baseline: Baseline) -> Iterator[None]:
    yield
    baseline.discard()


def wait_until_failed(lab: Lab, host: str) -> None:
    lab.eventually("m1", f"consul members | grep '^{host} .*failed'")


def test_reinstalled_manager_rejoins_as_voter(services_lab: Lab) -> None:
    """It keeps its name and address. Its new host key must be confirmed first."""
    lab, before = services_lab, services_lab.inventory.read_text()
    wipe(lab, ["m3"])
    lab.run("m3", "rm /etc/ssh/ssh_host_*; ssh-keygen -A; systemctl restart ssh")
    wait_until_failed(lab, "m3")
    unconfirmed = lab.inv("host.replace", "m3", "--yes")
    assert (unconfirmed.returncode, fingerprint(lab, "m3") in unconfirmed.stderr) == (1, True)
    with LoadGenerator(HELLO, rate=10) as load:
        lab.inv_ok("host.replace", "m3", "--yes", "--fingerprint", fingerprint(lab, "m3"), timeout=300)
        assert voters(lab) == {"m1", "m2", "m3"}
    assert lab.inventory.read_text() == before
    assert load.failed() == []


def test_remove_dead_worker_locks_it_out(services_lab: Lab) -> None:
    """`--dead` is refused for a reachable host and required for an unreachable one, which cannot rejoin afterwards."""
    lab = services_lab
    alive = lab.inv("host.remove", "w1", "--dead", "--yes")
    assert (alive.returncode, "is not dead" in alive.stderr) == (1, True)
    lab.run("w1", "systemctl stop ssh; systemctl stop ssh.socket nexus-worker; systemctl stop consul", check=False)
    wait_until_failed(lab, "w1")
    without_dead = lab.inv("host.remove", "w1", "--yes")
    assert (without_dead.returncode, "--dead" in without_dead.stderr) == (1, True)
    lab.inv_ok("host.remove", "w1", "--dead", "--yes")
    assert_members(lab, set(HOSTS) - {"w1"})
    lab.run("w1", "systemctl start consul")
    time.sleep(5)
    assert "w1" not in members(lab)


def test_remove_dead_primary_manager_loses_no_request(services_lab: Lab) -> None:
    """The two remaining managers keep the quorum."""
    lab = services_lab
    lab.inv_ok("host.promote", "m3", "--yes")
    with LoadGenerator(HELLO, rate=10) as load:
        lab.run("m3", "systemctl stop ssh.socket ssh; systemctl kill --signal=STOP consul 'nexus-*'", check=False)
        wait_until_failed(lab, "m3")
        assert "2 are left: neither may fail" in lab.inv_ok("host.remove", "m3", "--dead", "--yes", timeout=300)
        assert voters(lab) == {"m1", "m2"}
        eventually(lambda: "m3" not in members(lab))
        lab.wait_healthy()
    assert load.failed() == []
    assert "PASS" in lab.inv_ok("verify", "--history")
