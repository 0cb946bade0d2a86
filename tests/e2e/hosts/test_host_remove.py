"""host.remove on the lab, under load: live and dead workers and managers, and interrupted removals."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import fingerprint, mesh_key, mesh_peers, network_leftovers, voters
from tests.e2e.support.instances import network_table
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import _WIPE, HOSTS, Lab, eventually

HELLO = LoadTarget("127.0.7.6", "hello.lab.test")


@pytest.fixture
def lab_with_w3(services_lab: Lab) -> Iterator[Lab]:
    """The lab with the spare added as w3. hosts.yml is restored afterwards."""
    before = services_lab.inventory.read_text()
    services_lab.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(services_lab, "spare"))
    yield services_lab
    if services_lab.inventory.read_text() != before:
        services_lab.inv("host.remove", "w3", "--yes", "--allow-downtime")
    assert services_lab.inventory.read_text() == before
    services_lab.wait_healthy()


def members(lab: Lab) -> set[str]:
    return {line.split()[0] for line in lab.run("m1", "consul members").splitlines()[1:]}


def assert_only_original_peers(lab: Lab) -> None:
    public_keys = {host: mesh_key(lab, host) for host in HOSTS}
    for host, own in public_keys.items():
        assert mesh_peers(lab, host) == set(public_keys.values()) - {own}, host


def assert_w3_removed(lab: Lab) -> None:
    """Assert that w3 is gone from Consul, the vault and the mesh, and has no managed files left."""
    eventually(lambda: members(lab) == {"m1", "m2", "m3", "w1", "w2", "lb1"}, describe=lambda: members(lab))
    assert not [name for name in (*lab.secrets()["tokens"], *lab.secrets()["certs"]) if name.endswith("w3")]
    assert "worker/w3" not in lab.consul("m1", "acl token list")
    assert not lab.secrets()["mesh"].get("w3", {}).get("private_key")
    assert_only_original_peers(lab)
    assert network_leftovers(lab, "spare") == []
    leftovers = lab.run(
        "spare", "ls -d /etc/nexus /etc/consul.d /var/lib/nexus /usr/local/bin/consul 2>/dev/null", check=False
    )
    assert leftovers == ""
    for prefix in (keys.HOST_REQUESTS, keys.INSTANCE_HEALTH, keys.CONFIRMATIONS):
        assert "w3" not in lab.consul("m1", f"kv get -keys {prefix}")
    eventually(lambda: network_table(lab).hosts.keys() == set(HOSTS))


def test_remove_worker_loses_no_request(lab_with_w3: Lab) -> None:
    """The worker runs an instance. A second run reports that the host is unknown."""
    lab = lab_with_w3
    lab.inv_ok("host.drain", "w1", "--yes")  # so that w3 gets an instance
    lab.inv_ok("service.scale", "hello", "3", "--yes")
    eventually(lambda: "nexus-svc-hello" in lab.run("spare", "systemctl list-units 'nexus-svc-*'"))
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            output = lab.inv_ok("host.remove", "w3", "--dry-run")
            assert "w3: {ssh: 127.0.7.7, roles: [worker]}" in output
            lab.inv_ok("host.remove", "w3", "--yes")
        assert not load.failed(), load.failed()[:5]
        assert_w3_removed(lab)
        again = lab.inv("host.remove", "w3", "--yes")
        assert (again.returncode, "w3 is not in hosts.yml" in again.stderr) == (1, True)
    finally:
        lab.inv("host.undrain", "w1")
        lab.inv_ok("service.scale", "hello", "2", "--yes")


def test_killed_remove_resumes(lab_with_w3: Lab) -> None:
    """Each run is killed at a later step."""
    lab = lab_with_w3
    steps = ("w3: leaving Consul", "w3: (stop|remove) ", "removed w3 from hosts.yml", r"m\d +done: ")
    kill_at_each(lab, steps, "host.remove", "w3", "--yes")
    lab.inv_ok("host.remove", "w3", "--yes")
    assert "w3" not in lab.inventory.read_text()
    assert_w3_removed(lab)


def test_remove_dead_worker_locks_it_out(lab_with_w3: Lab) -> None:
    """`--dead` is refused for a reachable host and required for an unreachable one, which cannot rejoin afterwards."""
    lab = lab_with_w3
    alive = lab.inv("host.remove", "w3", "--dead", "--yes")
    assert (alive.returncode, "is not dead" in alive.stderr) == (1, True)
    lab.run("spare", "systemctl stop ssh; systemctl stop ssh.socket nexus-worker; systemctl stop consul", check=False)
    try:
        eventually(lambda: "failed" in lab.run("m1", "consul members | grep '^w3 '"))
        without_dead = lab.inv("host.remove", "w3", "--yes")
        assert (without_dead.returncode, "--dead" in without_dead.stderr) == (1, True)
        lab.inv_ok("host.remove", "w3", "--dead", "--yes")
        eventually(lambda: members(lab) == {"m1", "m2", "m3", "w1", "w2", "lb1"}, describe=lambda: members(lab))
        assert_only_original_peers(lab)
        lab.run("spare", "systemctl start consul")
        time.sleep(5)
        assert "w3" not in members(lab)
    finally:
        lab.run("spare", "systemctl start ssh")
        lab.run("spare", _WIPE, check=False)


def test_remove_primary_manager_hands_over_and_loses_no_request(services_lab: Lab) -> None:
    """The two remaining managers keep the quorum. The removed one can be deployed again.

    The others then restart to learn its address. Until it votes, each restart would leave the cluster without a leader.
    """
    lab = services_lab
    before = lab.inventory.read_text()
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            lab.inv_ok("promote", "m3", "--yes")
            output = lab.inv_ok("host.remove", "m3", "--yes")
            assert "2 are left: neither may fail" in output
            assert voters(lab) == {"m1", "m2"}
            lab.wait_healthy()
        assert not load.failed(), load.failed()[:5]
        assert "PASS" in lab.inv_ok("verify", "--history")
    finally:
        lab.inventory.write_text(before)
        output = lab.deploy()
    assert re.findall(r"s  manager: (\w+)", output)[0] == "m3"
    assert "no leader while" not in output
    eventually(lambda: voters(lab) == {"m1", "m2", "m3"})
    lab.wait_healthy()


def test_remove_dead_primary_manager_loses_no_request(services_lab: Lab) -> None:
    lab, before = services_lab, services_lab.inventory.read_text()
    lab.inv_ok("promote", "m3", "--yes")
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            lab.run("m3", "systemctl stop ssh.socket ssh; systemctl kill --signal=STOP consul 'nexus-*'", check=False)
            eventually(lambda: "failed" in lab.run("m1", "consul members | grep '^m3 '"))
            lab.inv_ok("host.remove", "m3", "--dead", "--yes", timeout=300)
            assert voters(lab) == {"m1", "m2"}
            eventually(lambda: "m3" not in members(lab))
            lab.wait_healthy()
        assert not load.failed(), load.failed()[:5]
        assert "PASS" in lab.inv_ok("verify", "--history")
    finally:
        lab.run("m3", f"systemctl kill --signal=CONT consul 'nexus-*'; systemctl start ssh; {_WIPE}", check=False)
        lab.inventory.write_text(before)
        lab.deploy()
    eventually(lambda: voters(lab) == {"m1", "m2", "m3"})
    lab.wait_healthy()
