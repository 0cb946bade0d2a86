"""Hosts that join, leave, change roles and change addresses under load, without failed requests."""

from __future__ import annotations

from http.client import HTTPException

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import (
    HELLO,
    assert_members,
    fingerprint,
    member_address,
    member_node,
    mesh_key,
    mesh_peers,
    network_leftovers,
    voters,
)
from tests.e2e.support.instances import network_table
from tests.e2e.support.interruptions import kill_at_each
from tests.e2e.support.lab import HOSTS, Lab, consul_pids, eventually

SPARE = LoadTarget("198.18.7.17", HELLO.domain)


def is_serving(target: LoadTarget) -> bool:
    try:
        return fetch(target, make_tls_context(target))[0] == 200
    except OSError, HTTPException:
        return False


def assert_spare_removed(lab: Lab, name: str) -> None:
    """Assert that the host is gone from Consul, the vault and the mesh, and has no managed files or accounts left."""
    assert_members(lab, HOSTS)
    assert not [entry for entry in (*lab.secrets()["tokens"], *lab.secrets()["certs"]) if entry.endswith(name)]
    assert f"worker/{name}" not in lab.consul("m1", "acl token list")
    assert not lab.secrets()["mesh"].get(name, {}).get("private_key")
    assert network_leftovers(lab, "spare") == []
    leftovers = """systemctl list-units --all --plain --no-legend 'nexus-svc-*'; grep nexus /etc/passwd
        ls -d /etc/nexus /etc/consul.d /var/lib/nexus* /usr/local/bin/consul"""
    assert lab.run("spare", leftovers, check=False) == ""
    for prefix in (keys.HOST_REQUESTS, keys.INSTANCE_HEALTH, keys.CONFIRMATIONS):
        assert name not in lab.consul("m1", f"kv get -keys {prefix}")
    eventually(lambda: network_table(lab).hosts.keys() == set(HOSTS))


def test_killed_removal_of_a_busy_worker_resumes_and_loses_no_request(services_lab: Lab) -> None:
    """The worker runs a command and a container. Docker is stopped again, as it was before the host joined."""
    lab, services = services_lab, services_lab.inventory.with_name("services.yml")
    inventory, original = lab.inventory.read_text(), services.read_text()
    demo_services.ensure_demo_image(["spare"])
    lab.run("spare", "systemctl stop docker.socket docker containerd")
    lab.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, "spare"))
    try:
        services.write_text(
            original.replace("replicas: 2", "replicas: all").replace("port: 8081", "port: 8081\n    replicas: all")
        )
        lab.deploy()
        lab.wait_active("spare", "nexus-svc-hello", "nexus-svc-boxed")
        assert "w3: {ssh: 127.0.7.7, roles: [worker]}" in lab.inv_ok("host.remove", "w3", "--dry-run")
        with LoadGenerator(HELLO, rate=10) as load:
            kill_at_each(lab, ("w3: leaving Consul", "removed w3 from hosts.yml"), "host.remove", "w3", "--yes")
            lab.inv_ok("host.remove", "w3", "--yes")
    finally:
        services.write_text(original)
        lab.deploy()
    assert load.failed() == []
    assert lab.inventory.read_text() == inventory
    assert_spare_removed(lab, "w3")
    assert lab.run("spare", "systemctl is-active docker containerd", check=False).split() == ["inactive"] * 2
    assert lab.run("spare", "systemctl start docker; docker ps -aq; docker volume ls -q") == ""


def test_load_balancer_joins_becomes_a_worker_and_leaves(services_lab: Lab) -> None:
    """A former load balancer loses Caddy's binary, files and unit, and keeps Consul."""
    lab, before = services_lab, services_lab.inventory.read_text()
    entry = "lb2: {ssh: 127.0.7.7, roles: [%s], labels: {rack: b}}"
    options = ("--roles", "loadbalancer", "--label", "rack=b", "--fingerprint", fingerprint(lab, "spare"))
    with LoadGenerator(HELLO, rate=10) as load:
        lab.inv_ok("host.add", "127.0.7.7", *options, "--yes")
        eventually(lambda: is_serving(SPARE))
        assert entry % "loadbalancer" in lab.inventory.read_text()
        assert network_table(lab).hosts["lb2"].labels["rack"] == "b"
        lab.inventory.write_text(lab.inventory.read_text().replace(entry % "loadbalancer", entry % "worker"))
        lab.deploy()
        states = lab.run("spare", "systemctl is-active consul nexus-worker caddy nexus-balancer")
        assert states.split() == ["active", "active", "inactive", "inactive"]
        assert lab.run("spare", "ls /usr/local/bin /etc/caddy").split() == ["/etc/caddy:", "/usr/local/bin:", "consul"]
        lab.inv_ok("host.remove", "lb2", "--yes")
    assert load.failed() == []
    assert lab.inventory.read_text() == before
    assert_spare_removed(lab, "lb2")


def replace_w1(lab: Lab, node: str, address: str) -> None:
    demo_services.ensure_demo_image([node])
    lab.inv_ok("host.replace", "w1", address, "--yes", "--fingerprint", fingerprint(lab, node), timeout=300)


def test_replaced_worker_keeps_its_name_and_loses_no_request(services_lab: Lab) -> None:
    """Only the address changes in hosts.yml. The old machine is cleaned, and its token and mesh key are revoked."""
    lab, before = services_lab, services_lab.inventory.read_text()
    token = lab.secrets()["tokens"]["worker/w1"]["accessor"]
    address, old_key = lab.mesh_address("w1"), mesh_key(lab, "w1")
    with LoadGenerator(HELLO, rate=20) as load:
        assert "ssh: 127.0.7.4 becomes 127.0.7.7" in lab.inv_ok("host.replace", "w1", "127.0.7.7", "--dry-run")
        replace_w1(lab, "spare", "127.0.7.7")
    assert load.failed() == []
    assert lab.inventory.read_text() == before.replace("127.0.7.4", "127.0.7.7")
    assert (member_node(lab, "w1"), member_address(lab, "w1")) == ("spare", address)
    assert lab.run("w1", "ls -d /etc/nexus /etc/consul.d /var/lib/nexus 2>/dev/null", check=False) == ""
    assert network_leftovers(lab, "w1") == []
    assert old_key not in mesh_peers(lab, "m1")
    assert token not in lab.consul("m1", "acl token list")
    assert "there is nothing to replace" in lab.inv("host.replace", "w1", "127.0.7.7", "--yes").stderr
    replace_w1(lab, "w1", "127.0.7.4")


def test_replaced_primary_hands_over_and_can_take_its_name_back(services_lab: Lab) -> None:
    """The new machine takes over the mesh address, so no other Consul agent restarts. The second replacement is killed."""
    lab, before, pids = services_lab, services_lab.inventory.read_text(), consul_pids(services_lab)
    lab.inv_ok("host.promote", "m3", "--yes")
    with LoadGenerator(HELLO, rate=10) as load:
        output = lab.inv_ok("host.replace", "m3", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, "spare"))
        assert (voters(lab), member_node(lab, "m3")) == ({"m1", "m2", "m3"}, "spare")
        assert consul_pids(lab) == {**pids, "m3": "0"}
        assert "no leader while" not in output
        back = ("host.replace", "m3", "127.0.7.3", "--yes", "--fingerprint", fingerprint(lab, "m3"))
        kill_at_each(lab, ["hosts.yml: m3 is at "], *back)
        lab.inv_ok(*back)
    assert load.failed() == []
    assert (voters(lab), member_node(lab, "m3")) == ({"m1", "m2", "m3"}, "m3")
    assert lab.inventory.read_text() == before
    assert "PASS" in lab.inv_ok("verify", "--history")


def test_manager_and_worker_change_address_in_one_deploy(services_lab: Lab) -> None:
    """Only the endpoints in the peer lists change. Consul keeps its mesh addresses and is not restarted."""
    lab, pids = services_lab, consul_pids(services_lab)
    moves = {"m2": "198.18.7.112", "w2": "198.18.7.115"}
    for host, address in moves.items():
        lab.run(host, f"ip addr add {address}/24 dev eth0")
        lab.inventory.write_text(lab.inventory.read_text().replace(f"{host}: {{", f"{host}: {{address: {address}, "))
    with LoadGenerator(HELLO, rate=10) as load:
        lab.deploy()
    for host, address in moves.items():
        assert member_address(lab, host) == lab.mesh_address(host)
        for other in ("m1", "m3", "w1", "lb1"):
            first_endpoint = lab.run(other, f"grep '^{host} ' /etc/nexus/mesh.peers").split()[3]
            assert first_endpoint == f"{address}:8302", (other, host)
    assert "nothing to do" in lab.inv_ok("plan")
    assert consul_pids(lab) == pids
    assert load.failed() == []
