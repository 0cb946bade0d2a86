"""How status and deploy handle agents that cannot use Consul, and Consul agents that lose their data."""

from __future__ import annotations

import json

from tests.e2e.support.lab import Lab, eventually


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


def test_host_keeps_node_id_after_losing_consul_data(lab: Lab) -> None:
    host = "m2"
    before = node_id(lab, host)
    cursor = lab.run(host, "journalctl -q -n 1 -o cat --show-cursor").rpartition("-- cursor: ")[2].strip()
    lab.run(host, _WIPE_CONSUL_DATA)
    lab.wait_healthy()
    assert node_id(lab, host) == before
    assert "reserved by node" not in lab.run(host, f"journalctl -u consul --after-cursor '{cursor}' -o cat")
    assert "nothing changed" in lab.deploy()


def test_restarts_during_a_drill_do_not_fail_the_recovery_unit(lab: Lab) -> None:
    """Every start of an agent also starts nexus-recover.service, so a crash loop would exceed systemd's start limit."""
    fault = "/var/lib/nexus/faults/test"
    lab.run("w2", f"mkdir -p {fault} && : >{fault}/fault.sh")
    try:
        lab.run("w2", "for _ in $(seq 7); do systemctl restart nexus-metrics; done")
    finally:
        lab.run("w2", f"rm -r {fault}")
    assert lab.run("w2", "systemctl show -P ActiveState nexus-recover").strip() == "inactive"
