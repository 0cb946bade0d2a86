"""A cluster on the three networks of `lab.up --clouds`: m3 and w2 are behind NAT, and m2 has Oracle Cloud's rules."""

from __future__ import annotations

import subprocess

import pytest

from fabfile.lab import compose, demo_services, nodes
from fabfile.lab.compose import ORACLE_NODE, ROUTER, SPARE
from tests.e2e.support.baseline import Baseline, log
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.drills import run_drill
from tests.e2e.support.instances import instance, run_in_network
from tests.e2e.support.lab import HOSTS, Lab, eventually, plain_services
from tests.e2e.support.packet_capture import capture_packets, source_address, udp_ports

MESH_PORT = 8302
MARKER = "plain-text-marker"
ADDRESSES = {node.name: node.cluster for node in compose.CLOUD_NODES}
BLOCK_SPARE = f"""
table ip block {{
  chain forward {{
    type filter hook forward priority filter - 1;
    ip daddr {ADDRESSES[SPARE]} udp dport {MESH_PORT} drop
    ip saddr {ADDRESSES[SPARE]} udp sport {MESH_PORT} drop
  }}
}}
"""


@pytest.fixture(scope="module")
def clouds(baseline: Baseline) -> Lab:
    """New nodes in three clouds. The next module's starting point replaces them."""
    return baseline.new_nodes(clouds=True)


@pytest.fixture(scope="module")
def cluster(clouds: Lab) -> Lab:
    """The deployed cluster, with an instance of hello on every worker. The host with Oracle's rules is one too."""
    hosts, services = clouds.inventory.read_text(), plain_services()
    assert f"  {ORACLE_NODE}: {{" in hosts
    assert "replicas: 2" in services
    hosts = hosts.replace("127.0.7.2, roles: [manager]", "127.0.7.2, roles: [manager, worker]")
    clouds.inventory.write_text(hosts.replace(f"  {ORACLE_NODE}: {{", f"  {ORACLE_NODE}: {{firewall_coexist: true, "))
    clouds.inventory.with_name("services.yml").write_text(services.replace("replicas: 2", "replicas: 4"))
    demo_services.ensure_demo_image((*demo_services.WORKERS, ORACLE_NODE, SPARE))
    assert "autopilot" not in clouds.deploy()
    clouds.wait_healthy()
    return clouds


def reaches_ssh(lab: Lab, source: str, target: str) -> bool:
    program = f'import socket; socket.create_connection(("{ADDRESSES[target]}", 22), 5); print("connected")'
    return bool(lab.run(source, f"python3 -c '{program}'", check=False))


def request_from_behind_nat(lab: Lab) -> None:
    """Send HTTPS requests with MARKER to the balancer until the instance on w2 answers one."""
    command = (
        f"curl --silent --fail --insecure --max-time 5 --resolve hello.lab.test:443:{ADDRESSES['lb1']} "
        f"https://hello.lab.test/{MARKER}"
    )
    eventually(lambda: "hello from w2" in lab.run("lb1", command), describe=lambda: lab.inv("service.list").stdout)


def add_spare(lab: Lab) -> subprocess.CompletedProcess[str]:
    return lab.inv("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, SPARE))


def test_routes_nat_and_oracle_rules_survive_a_restart(clouds: Lab) -> None:
    names = [compose.container_name(name) for name in (ROUTER, ORACLE_NODE, "m3")]
    subprocess.run(["docker", "restart", *names], check=True, capture_output=True)
    nodes.up(log)
    assert reaches_ssh(clouds, "m1", ORACLE_NODE)
    assert reaches_ssh(clouds, "m3", ORACLE_NODE)
    assert not reaches_ssh(clouds, "m1", "m3")
    for chain in ("INPUT", "FORWARD"):
        assert f"-A {chain} -j REJECT" in clouds.run(ORACLE_NODE, f"iptables -S {chain}")


@pytest.mark.parametrize(("source", "target", "milliseconds"), [("m1", "m2", 20), ("m3", "m1", 80), ("m3", "m2", 150)])
def test_router_delays_both_directions(clouds: Lab, source: str, target: str, milliseconds: int) -> None:
    """Only the lower bound is checked, which holds on a machine of any speed."""
    command = f"curl -s -m 10 -o /dev/null -w '%{{time_connect}}' http://{ADDRESSES[target]}:22/"
    assert float(clouds.run(source, command, check=False)) * 1000 >= milliseconds


def test_capture_sees_unencrypted_traffic(clouds: Lab) -> None:
    """Otherwise, a capture without the marker would prove nothing."""
    with capture_packets(ROUTER) as packets:
        clouds.run("w1", f"curl --silent --max-time 5 http://{ADDRESSES[SPARE]}:22/{MARKER}", check=False)
    assert any(MARKER.encode() in packet for packet in packets)


def test_first_deploy_chooses_the_wan_profile(cluster: Lab) -> None:
    assert cluster.status()["timing"] == "wan"
    assert "LastContactThreshold = 1s" in cluster.consul("m1", "operator autopilot get-config")
    assert "timing profile: wan" in cluster.inv_ok("plan")  # exits with 0 only if nothing would change


def test_router_sees_only_mesh_traffic_during_requests(cluster: Lab) -> None:
    with capture_packets(ROUTER) as packets:
        for _ in range(10):
            request_from_behind_nat(cluster)
    assert {ADDRESSES["lb1"], ADDRESSES["w2"]} <= {source_address(packet) for packet in packets}
    assert [packet[:40].hex() for packet in packets if MESH_PORT not in udp_ports(packet)] == []
    assert not any(MARKER.encode() in packet or b"hello from" in packet for packet in packets)


@pytest.mark.parametrize(("source", "target"), [(ORACLE_NODE, "w2"), ("w2", ORACLE_NODE)])
def test_instances_connect_by_name_through_oracle_rules_and_nat(cluster: Lab, source: str, target: str) -> None:
    client = instance(cluster, "hello", source)
    eventually(lambda: f"hello from {target}" in run_in_network(cluster, client, "curl -fsS -m 5 http://hello:8080/"))


def test_kill_primary_drill_passes(cluster: Lab) -> None:
    run_drill(cluster, "kill-primary", "--no-load")
    cluster.wait_healthy()


def test_stop_host_drill_passes_on_the_host_with_oracle_rules(cluster: Lab) -> None:
    run_drill(cluster, "stop-host", "--target", ORACLE_NODE, "--rate", "5")
    cluster.wait_healthy()


def test_add_worker_names_a_blocked_port_and_succeeds_once_it_is_open(cluster: Lab) -> None:
    cluster.run(ROUTER, "nft -f -", stdin=BLOCK_SPARE)
    try:
        blocked = add_spare(cluster)
    finally:
        cluster.run(ROUTER, "nft delete table ip block")
    assert blocked.returncode == 1, blocked.stdout + blocked.stderr
    error = blocked.stderr[blocked.stderr.index("error:") :]  # the progress lines name every host
    assert "w3" in error
    assert any(host in error for host in HOSTS if host != ORACLE_NODE)  # m2 is in the spare's cloud
    assert str(MESH_PORT) in error

    added = add_spare(cluster)
    assert added.returncode == 0, added.stdout + added.stderr
    cluster.wait_healthy()
    assert cluster.run("m3", "consul members").count("alive") == len(HOSTS) + 1
