"""Deploys while a manager is down, and changes to the number of managers under load."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import voters
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import Lab, eventually, plain_services, services, wipe

HELLO = LoadTarget("127.0.7.6", "hello.lab.test")


@pytest.fixture
def without_m3(services_lab: Lab) -> Iterator[Lab]:
    services_lab.run("m3", "systemctl stop nexus-orchestrator consul")
    eventually(lambda: "failed" in services_lab.run("m1", "consul members | grep '^m3 '"))
    yield services_lab
    services_lab.run("m3", "systemctl start consul nexus-orchestrator")
    services_lab.wait_healthy()


def test_dead_manager_does_not_block_a_deploy(without_m3: Lab, tmp_path: Path) -> None:
    """A change to another manager's settings is applied, and the output names the unhealthy manager."""
    lab = without_m3
    labelled = lab.variant(tmp_path, "roles: [manager, worker]", "roles: [manager, worker], labels: {disk: fast}")
    lab.run("m1", "rm /usr/local/lib/nexus/snapshot.sh")  # a label alone changes no file on the host
    output = labelled.inv_ok("deploy", "--hosts", "m1", "--yes")
    assert "m3 its Consul is not running; already unhealthy" in " ".join(output.split())
    lab.run("m1", "test -f /usr/local/lib/nexus/snapshot.sh")
    assert '"disk"' in lab.consul("m1", f"kv get {keys.DESIRED_HOSTS}")
    lab.inv_ok("deploy", "--hosts", "m1", "--yes")
    assert '"disk"' not in lab.consul("m1", f"kv get {keys.DESIRED_HOSTS}")


def test_services_are_published_through_a_healthy_manager(services_lab: Lab) -> None:
    """m1 is reachable over SSH but its Consul is stopped, so another manager must publish the change."""
    lab = services_lab
    lab.run("m1", "systemctl stop consul")
    try:
        lab.inv_ok("service.scale", "hello", "1", "--yes")
        eventually(lambda: services(lab)["hello"]["desired"] == 1)
    finally:
        lab.run("m1", "systemctl start consul")
    lab.inv_ok("service.scale", "hello", "2", "--yes")
    lab.wait_healthy()


def test_growing_to_five_managers_and_back_fails_no_request(services_lab: Lab, tmp_path: Path) -> None:
    """One deploy makes two workers managers as well, and one deploy reverts that."""
    lab = services_lab
    before = lab.inventory.read_text()
    lab.inventory.write_text(before.replace("roles: [worker]", "roles: [manager, worker]"))
    try:
        with LoadGenerator(HELLO, rate=10) as load:
            lab.deploy()
            assert voters(lab) == {"m1", "m2", "m3", "w1", "w2"}
            lab.wait_healthy()
            eventually(lambda: len(load.samples) > 50)
    finally:
        lab.inventory.write_text(before)
    lab.deploy()
    eventually(lambda: voters(lab) == {"m1", "m2", "m3"})
    lab.wait_healthy()
    assert not load.failed(), load.failed()[:5]


@pytest.fixture
def one_host(services_lab: Lab, tmp_path: Path) -> Iterator[Lab]:
    """Wiped hosts and an inventory in which m1 has every role. The standard cluster is deployed again afterwards."""
    wipe(services_lab)
    directory = tmp_path / "one"
    directory.mkdir()
    shutil.copy(services_lab.inventory.parent / "known_hosts", directory / "known_hosts")
    (directory / "services.yml").write_text(plain_services().replace("replicas: 2", "replicas: 1"))
    text = services_lab.inventory.read_text()
    (directory / "hosts.yml").write_text(text.partition("\nhosts:")[0] + _hosts_section(["m1"]))
    demo_services.ensure_demo_image(["m1"])  # Docker does not start at boot on a lab node
    yield Lab(directory / "hosts.yml")
    wipe(services_lab)
    shutil.rmtree(services_lab.state, ignore_errors=True)
    services_lab.deploy()


def _hosts_section(managers: list[str]) -> str:
    """Return the `hosts` section of an inventory in which m1 has every role and the others are only managers."""
    ssh = {"m1": 1, "m2": 2, "m3": 3, "w1": 4, "w2": 5}
    roles = {name: "manager, worker, loadbalancer" if name == "m1" else "manager" for name in managers}
    user = {"w2": ", user: ops"}
    lines = [f"  {n}: {{ssh: 127.0.7.{ssh[n]}, roles: [{roles[n]}]{user.get(n, '')}}}" for n in managers]
    return "\nhosts:\n" + "\n".join(lines) + "\n"


def test_single_host_grows_to_three_and_five_managers(one_host: Lab) -> None:
    """Each step is one deploy under load, and no request fails."""
    lab = one_host
    lab.deploy()
    head = lab.inventory.read_text().partition("\nhosts:")[0]
    with LoadGenerator(LoadTarget("198.18.7.11", "hello.lab.test"), rate=10) as load:
        for managers in (["m1", "m2", "m3"], ["m1", "m2", "m3", "w1", "w2"]):
            lab.inventory.write_text(head + _hosts_section(managers))
            lab.deploy()
            assert voters(lab) == set(managers)
            assert f"MinQuorum = {len(managers)}" in lab.consul("m1", "operator autopilot get-config")
            lab.wait_healthy()
        eventually(lambda: len(load.samples) > 50)
    assert not load.failed(), load.failed()[:5]


def test_interrupted_growth_to_three_managers_is_resumed(one_host: Lab) -> None:
    """The deploy is killed three times, each at a later step, and then runs to completion."""
    lab = one_host
    lab.deploy()
    head = lab.inventory.read_text().partition("\nhosts:")[0]
    lab.inventory.write_text(head + _hosts_section(["m1", "m2", "m3"]))
    kill_at_each(lab, ("m2 +uploading", "m2 +placing files", "m3 +placing files"), "deploy", "--hosts", "all", "--yes")
    lab.deploy()
    eventually(lambda: voters(lab) == {"m1", "m2", "m3"})  # the last deploy does not wait if it had nothing to do
    lab.wait_healthy()


def test_first_deploy_of_one_manager_is_completed_by_the_next(one_host: Lab) -> None:
    """m1 is deployed alone and waits. The next deploy adds the other two, which elect a leader, and sets up the ACLs."""
    lab = one_host
    (lab.inventory.parent / "services.yml").unlink()  # services cannot be published without a leader
    head = lab.inventory.read_text().partition("\nhosts:")[0]
    lab.inventory.write_text(head + _hosts_section(["m1", "m2", "m3"]))
    output = lab.inv_ok("deploy", "--hosts", "m1", "--yes")
    assert "1 of 3 managers: the cluster starts when a majority is deployed" in output
    output = lab.deploy()
    assert "2 of 3 managers: the cluster starts for the first time when all are deployed" in output
    assert voters(lab) == {"m1", "m2", "m3"}
    lab.wait_healthy()
