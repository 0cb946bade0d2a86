"""A single host grows into a cluster of three managers, which then gains and loses one."""

from __future__ import annotations

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from tests.e2e.support.cluster_state import fingerprint, voters
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import MANAGERS, Lab, eventually, plain_services

ONE_HOST = "hosts:\n  m1: {ssh: 127.0.7.1, roles: [manager, worker, loadbalancer]}\n"
MORE_MANAGERS = "  m2: {ssh: 127.0.7.2, roles: [manager]}\n  m3: {ssh: 127.0.7.3, roles: [manager]}\n"
HELLO_ON_M1 = LoadTarget("198.18.7.11", "hello.lab.test")


def test_interrupted_growth_to_three_managers_is_resumed_and_fails_no_request(fresh_lab: Lab) -> None:
    """The deploy is killed twice, each time at a later step, and then runs to completion."""
    lab = fresh_lab
    single = lab.inventory.read_text().partition("\nhosts:")[0] + f"\n{ONE_HOST}"
    lab.inventory.write_text(single)
    lab.inventory.with_name("services.yml").write_text(plain_services().partition("\n  boxed:")[0] + "\n")
    lab.deploy()
    lab.eventually("m1", "curl -fk --resolve hello.lab.test:443:127.0.0.1 https://hello.lab.test/")
    lab.inventory.write_text(single + MORE_MANAGERS)
    with LoadGenerator(HELLO_ON_M1, rate=10) as load:
        kill_at_each(lab, ("m2 +placing files", "m3 +placing files"), "deploy", "--hosts", "all", "--yes")
        lab.deploy()
        eventually(lambda: voters(lab) == set(MANAGERS))  # the last deploy does not wait if it had nothing to do
        lab.wait_healthy()
    assert "MinQuorum = 3" in lab.consul("m1", "operator autopilot get-config")
    assert len(load.samples) > 50
    assert not load.failed(), load.failed()[:5]


def test_fourth_manager_joins_and_the_primary_leaves_without_a_failed_request(fresh_lab: Lab) -> None:
    """Continues on the cluster of the previous test. The primary hands over before it is removed."""
    lab = fresh_lab
    options = ("--roles", "manager", "--fingerprint", fingerprint(lab, "spare"))
    with LoadGenerator(HELLO_ON_M1, rate=10) as load:
        output = lab.inv_ok("host.add", "127.0.7.7", *options, "--yes", timeout=300)
        assert "4 managers with m4: 1 may fail, as with 3" in output
        assert voters(lab) == {"m1", "m2", "m3", "m4"}
        lab.wait_healthy()
        lab.inv_ok("host.promote", "m3", "--yes")
        lab.inv_ok("host.remove", "m3", "--yes", timeout=300)
        assert voters(lab) == {"m1", "m2", "m4"}
        lab.wait_healthy()
    assert not load.failed(), load.failed()[:5]
    assert "PASS" in lab.inv_ok("verify", "--history")
