"""How status and deploy handle agents that cannot use Consul, and Consul agents that lose their data."""

from __future__ import annotations

import json
import re

import pytest

from tests.e2e.support.lab import HOSTS, Lab, eventually


def problems(lab: Lab) -> str:
    return "\n".join(lab.status()["problems"])


def test_deleted_token_is_reported_and_restored_by_deploy(lab: Lab) -> None:
    """status reports the failing agent and the missing token, and plan reports the token."""
    accessor = lab.secrets()["tokens"]["worker/w1"]["accessor"]
    lab.consul("m1", f"acl token delete -id {accessor}")
    assert "+ token worker/w1" in problems(lab)
    eventually(lambda: "w1: nexus-worker cannot" in problems(lab), describe=lambda: lab.status()["problems"])
    assert "ACL not found" in problems(lab)
    assert "FAIL  the agents can read and write Consul" in lab.inv("verify").stdout
    plan = lab.inv("plan", "--json")
    assert plan.returncode == 2
    assert json.loads(plan.stdout)["acl_drift"] == ["+ token worker/w1"]
    assert "nothing changed" not in lab.deploy()
    assert "ACL not found" not in problems(lab)
    eventually(lambda: "w1" not in problems(lab), describe=lambda: lab.status()["problems"])
    assert "nothing changed" in lab.deploy()
    lab.eventually("w1", "systemctl show -P StatusText nexus-worker | grep 'reads and writes Consul'")


_WIPE_CONSUL_DATA = "systemctl stop consul; rm -rf /var/lib/consul/*; systemctl start consul"


def node_id(lab: Lab, host: str) -> str:
    """Return the host's node ID in Consul's catalog."""
    rows = (line.split() for line in lab.consul("m1", "catalog nodes -detailed").splitlines())
    return next(row[1] for row in rows if row[0] == host)


@pytest.mark.parametrize("host", ["m2", "w1"])
def test_host_keeps_node_id_after_losing_consul_data(lab: Lab, host: str) -> None:
    before = node_id(lab, host)
    cursor = lab.run(host, "journalctl -q -n 1 -o cat --show-cursor").rpartition("-- cursor: ")[2].strip()
    lab.run(host, _WIPE_CONSUL_DATA)
    lab.wait_healthy()
    assert node_id(lab, host) == before
    assert "reserved by node" not in lab.run(host, f"journalctl -u consul --after-cursor '{cursor}' -o cat")
    assert "nothing changed" in lab.deploy()


def lose_data_unnoticed(lab: Lab, host: str) -> None:
    """Restart the host's Consul without its data while all other agents are stopped with SIGSTOP.

    If they marked the host as failed during the restart, Consul would give its name to the new node ID without a conflict.
    """
    others = [other for other in HOSTS if other != host]
    try:
        for other in others:
            lab.run(other, "systemctl kill -s STOP consul")
        lab.run(host, "systemctl kill -s KILL consul; systemctl stop consul; rm -rf /var/lib/consul/*")
        lab.run(host, "systemctl start --no-block consul")
        lab.eventually(host, "ss -Hlun 'sport = :8301' | grep .")
    finally:
        for other in others:
            lab.run(other, "systemctl kill -s CONT consul")


def test_node_id_conflict_is_reported_and_generated_id_is_adopted(restored_lab: Lab) -> None:
    """On hosts deployed by older versions, Consul generated the node ID.

    status reports the conflict, the runbook's fix works, and the next deploy writes the new ID to the configuration.
    """
    lab = restored_lab
    lab.run("m2", "sed -i /node_id/d /etc/consul.d/consul.hcl")
    lose_data_unnoticed(lab, "m2")
    eventually(lambda: "m2: Consul runs as node" in problems(lab), describe=lambda: problems(lab))
    lab.run("m2", "systemctl stop consul")
    eventually(lambda: re.search(r"^m2 .* (failed|left) ", lab.consul("m1", "members"), re.MULTILINE) is not None)
    lab.consul("m1", "force-leave m2")
    lab.run("m2", "systemctl start consul")
    drift = "m2: consul.service was started with a modified /etc/consul.d/consul.hcl; inv deploy --hosts m2"
    eventually(lambda: problems(lab) == drift, describe=lambda: lab.status()["problems"])
    generated_id = lab.run("m2", "cat /var/lib/consul/node-id").strip()
    lab.deploy()
    assert generated_id == node_id(lab, "m2")
    assert generated_id in lab.run("m2", "cat /etc/consul.d/consul.hcl")
    lab.wait_healthy()


def test_restarts_during_a_drill_do_not_fail_the_recovery_unit(lab: Lab) -> None:
    """Every start of an agent also starts nexus-recover.service, so a crash loop would exceed systemd's start limit."""
    fault = "/var/lib/nexus/faults/test"
    lab.run("w2", f"mkdir -p {fault} && : >{fault}/fault.sh")
    try:
        lab.run("w2", "for _ in $(seq 7); do systemctl restart nexus-metrics; done")
    finally:
        lab.run("w2", f"rm -r {fault}")
    assert lab.run("w2", "systemctl show -P ActiveState nexus-recover").strip() == "inactive"
