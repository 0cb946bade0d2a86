"""Tests of the router and instance-network.sh with real nftables, conntrack and dnsmasq in network namespaces."""

from __future__ import annotations

import os
import shutil
import socket
import struct
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from shlex import quote
from typing import Any

import pytest

from fabfile.common.resources import AGENT_SOURCES_DIR, SCRIPTS_DIR
from nexus_agents.protocol.network import Endpoint, ServiceEntry
from nexus_agents.protocol.spec import PortMapping, PortProtocol
from tests.support.hosts.namespace import PATH
from tests.support.polling import wait_for

from .testbed import INTERNET, METADATA, SCRIPT, SILENCE, TCP, UDP, Cluster, Machine, RouterHost, network_state

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(shutil.which(program, path=PATH) for program in ("ip", "nft", "conntrack", "dnsmasq")),
    reason="requires root, and the packages iproute2, nftables, conntrack and dnsmasq-base",
)

WEB, APP, DB, ON_HOST, EMPTY = (f"198.19.240.{n}" for n in range(1, 6))
WEB_1, WEB_2, APP_1, DB_1, DB_2 = "198.19.1.2", "198.19.2.2", "198.19.1.3", "198.19.1.4", "198.19.2.4"


def endpoint(instance: str, address: str, **fields: Any) -> Endpoint:
    return Endpoint(host=f"h{address.split('.')[2]}", instance=instance, revision="r", address=address, **fields)


_MAPPED = (PortMapping(host=8080, container=80),)
SERVICES = {
    "web": ServiceEntry(
        address=WEB,
        aliases=("www",),
        networks=("front",),
        endpoints=(endpoint("web", WEB_1, ports=_MAPPED), endpoint("web.2", WEB_2, ports=_MAPPED)),
    ),
    "app": ServiceEntry(address=APP, networks=("back", "front"), endpoints=(endpoint("app", APP_1),)),
    "db": ServiceEntry(
        address=DB, networks=("back",), internal=True, endpoints=(endpoint("db", DB_1), endpoint("db.2", DB_2))
    ),
    "onhost": ServiceEntry(
        address=ON_HOST,
        endpoints=(endpoint("onhost", "198.19.2.1", host_network=True, ports=(PortMapping(host=9000, container=9000),)),),
    ),
    "empty": ServiceEntry(address=EMPTY, networks=("front",)),
}
# A host firewall that accepts only the router's mark.
FIREWALL = """table inet test {
    chain input { type filter hook input priority 0; policy drop;
        iifname lo accept; ct state established,related accept; meta mark & 0x100000 != 0 accept; }
    chain forward { type filter hook forward priority 0; policy drop; meta mark & 0x100000 != 0 accept; }
}"""


def changed(name: str, **fields: Any) -> dict[str, ServiceEntry]:
    return {**SERVICES, name: replace(SERVICES[name], **fields)}


def publishing(name: str, port: int = 7000, target: int = 80, **fields: Any) -> dict[str, ServiceEntry]:
    ports = tuple(PortMapping(host=port, container=target, protocol=p, public=True, **fields) for p in PortProtocol)
    return changed(name, publish=ports)


@pytest.fixture(scope="module", params=[True, pytest.param(False, marks=pytest.mark.slow)], ids=["br_netfilter", "plain"])
def running_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, SERVICES, request.param)


@pytest.fixture
def cluster(running_cluster: Cluster) -> Cluster:
    """Hosts without a firewall, so that only the router blocks traffic."""
    running_cluster.apply(SERVICES)
    return running_cluster


@pytest.fixture
def firewalled(cluster: Cluster) -> Iterator[Cluster]:
    for host in (cluster.h1, cluster.h2):
        host.namespace.run("nft -f -", FIREWALL)
    yield cluster
    for host in (cluster.h1, cluster.h2):
        host.run("nft delete table inet test")


@pytest.mark.parametrize(("port", "kind", "target"), [(8080, TCP, 80), (81, TCP, 81), (81, UDP, 81)])
def test_service_address_leads_to_all_instances(firewalled: Cluster, port: int, kind: int, target: int) -> None:
    for client, address in ((firewalled.instances["app"], APP_1), (firewalled.h2, firewalled.h2.address)):
        assert client.call(WEB, port, kind)
        assert {client.call(WEB, port, kind) for _ in range(40)} == {f"web:{target} {address}", f"web.2:{target} {address}"}


def test_instance_reaches_itself_its_neighbor_its_host_and_the_internet(firewalled: Cluster) -> None:
    app, host = firewalled.instances["app"], firewalled.h1
    assert app.call(APP, 80) == f"app:80 {host.address}"
    assert app.call(DB_1, 80) == f"db:80 {APP_1}"
    assert app.call(host.address, 9001) == f"h1:9001 {APP_1}"
    assert app.call(INTERNET, 80) == f"outside:80 {host.external}"


DELIVERY_CLIENTS = """
import sys
from nexus_agents.delivery.files import download_file
from nexus_agents.delivery.peer_client import Artifact, Origin, Peer
peer = Peer(Origin(host="", address=sys.argv[1], ticket=""), Artifact("source", "", ""), print, 30)
peer.received = 1  # no retries
for request in (lambda: peer.read("index", 1), lambda: download_file("/", "", sys.argv[1:], "")):
    try:
        request()
    except Exception as error:  # the servers do not speak HTTP
        print("refused" if "refused" in str(error) else "timeout" if "timed out" in str(error) else "connected")
"""


@pytest.mark.parametrize(("capabilities", "outcome"), [("-all", "refused"), ("-all,+net_admin", "connected")])
def test_root_needs_a_capability_to_reach_the_delivery_ports(cluster: Cluster, capabilities: str, outcome: str) -> None:
    python = f"PYTHONPATH={quote(str(AGENT_SOURCES_DIR.parent))} setpriv --bounding-set={capabilities},+dac_override"
    python += f" {quote(sys.executable)}"
    for host in (cluster.h1, cluster.h2):
        assert cluster.h1.namespace.run(f"{python} - {host.address}", DELIVERY_CLIENTS).split() == [outcome] * 2


def test_only_declared_ports_of_the_host_network_pass_the_firewall(firewalled: Cluster) -> None:
    app = firewalled.instances["app"]
    assert app.call(ON_HOST, 9000) == f"h2:9000 {APP_1}"
    assert firewalled.instances["web.2"].call(ON_HOST, 9000) == f"h2:9000 {WEB_2}"
    assert app.is_blocked(ON_HOST, 9001)


def test_failing_instances_get_traffic_only_if_none_passes(cluster: Cluster) -> None:
    for failing, expected in (([WEB_1], {"web.2:80"}), ([WEB_1, WEB_2], {"web:80", "web.2:80"})):
        cluster.apply(SERVICES, failing)
        assert {cluster.h1.call(WEB, 80).split()[0] for _ in range(40)} == expected


def test_service_without_instances_refuses_connections(firewalled: Cluster) -> None:
    for client in (firewalled.h1, firewalled.instances["app"]):
        with client.open() as channel, pytest.raises(ConnectionRefusedError):
            channel.connect((EMPTY, 80))


def test_networks_are_isolated(cluster: Cluster) -> None:
    for address in (DB, DB_1, DB_2):
        assert cluster.instances["app"].call(address, 80)
        assert cluster.instances["web"].is_blocked(address, 80)
        assert cluster.instances["web"].is_blocked(address, 80, UDP)


@pytest.mark.parametrize("failing", [DB_1, DB_2], ids=["remote", "local"])
def test_isolated_client_is_refused_instead_of_timing_out(firewalled: Cluster, failing: str) -> None:
    firewalled.apply(SERVICES, [failing])
    with firewalled.instances["web"].open() as channel, pytest.raises(ConnectionRefusedError):
        channel.connect((DB, 80))


def test_internal_instance_reaches_only_its_networks(cluster: Cluster) -> None:
    cluster.apply(publishing("web"))
    db = cluster.instances["db"]
    assert db.call(APP, 80)
    for address, port in (
        (WEB, 80),
        (INTERNET, 80),
        (cluster.h1.address, 9000),
        (ON_HOST, 9000),
        (cluster.h1.address, 7000),
    ):
        assert db.is_blocked(address, port)
    assert (db.resolve("app"), db.resolve("outside.test")) == (APP, "REFUSED")
    with db.open() as channel, pytest.raises(ConnectionRefusedError):
        channel.connect((cluster.h1.address, 8304))


def test_instance_cannot_reach_ssh_consul_or_metadata(cluster: Cluster) -> None:
    addresses = (cluster.h1.address, cluster.h1.external, cluster.h2.address, cluster.h2.external, ON_HOST)
    for address, port in [(METADATA, 80), *((address, port) for address in addresses for port in (22, 8301))]:
        assert cluster.h1.call(address, port)
        assert cluster.instances["app"].is_blocked(address, port)


@pytest.fixture
def build_step(cluster: Cluster) -> Iterator[Machine]:
    """A container on the default bridge of h1, with IPv6 and Docker's NAT."""
    with ExitStack() as stack:
        step = Machine(stack)
        cluster.h1.run(f"""
            ip link add docker0 up type bridge; ip address add 198.18.17.1/24 dev docker0
            ip address add 2001:db8::1/64 dev docker0 nodad
            ip link add step up master docker0 type veth peer name eth0 netns {step.namespace.pid}
            nft 'add table ip docker; add chain ip docker out {{ type nat hook postrouting priority 100; }}'
            nft add rule ip docker out ip saddr 198.18.17.0/24 oifname != docker0 masquerade""")
        stack.callback(cluster.h1.run, "ip link delete step; ip link delete docker0; nft delete table ip docker")
        step.run("""
            ip link set eth0 up; ip address add 198.18.17.2/24 dev eth0; ip route add default via 198.18.17.1
            ip address add 2001:db8::2/64 dev eth0 nodad""")
        yield step


def test_build_step_reaches_the_internet_dns_and_published_ports(cluster: Cluster, build_step: Machine) -> None:
    cluster.apply(publishing("web"))
    assert all(build_step.call(*target) for target in ((INTERNET, 80), (INTERNET, 22), (cluster.h1.external, 7000)))
    assert build_step.resolve("outside.test", server=(METADATA, 53)) == INTERNET


def test_build_step_cannot_reach_the_cluster_or_metadata(cluster: Cluster, build_step: Machine) -> None:
    hosts = ("198.18.17.1", cluster.h1.address, cluster.h1.external, cluster.h2.address, cluster.h2.external)
    targets = [(address, 80) for address in (METADATA, WEB, WEB_1, WEB_2, DB)]
    for address, port in [*targets, (ON_HOST, 53), *((address, port) for address in hosts for port in (22, 8301))]:
        assert cluster.h1.call(address, port)
        assert build_step.is_blocked(address, port), (address, port)
    assert build_step.is_blocked(cluster.h2.address, 8301, UDP)
    with cluster.h1.open(family=socket.AF_INET6) as server, build_step.open(family=socket.AF_INET6) as client:
        server.bind(("2001:db8::1", 0))
        server.listen()
        with pytest.raises((ConnectionRefusedError, TimeoutError)):
            client.connect(server.getsockname())


def frame(source_mac: int, target_mac: int, source: str, target: str, payload: bytes) -> bytes:
    """Return an Ethernet frame with a datagram for port 80. The MAC addresses are given by their last octet."""
    header = (
        struct.pack("!2H4x2B2x", 0x4500, 28 + len(payload), 64, 17) + socket.inet_aton(source) + socket.inet_aton(target)
    )
    header = header[:10] + struct.pack("!H", -int.from_bytes(header, "big") % 0xFFFF) + header[12:]
    macs = (b"\xff" * 6 if octet == 255 else bytes.fromhex(f"024e580000{octet:02x}") for octet in (target_mac, source_mac))
    return b"".join(macs) + b"\x08\x00" + header + struct.pack("!3H2x", 999, 80, 8 + len(payload)) + payload


@pytest.mark.parametrize("is_bound", [True, False])
def test_forged_frames_are_dropped(cluster: Cluster, is_bound: bool) -> None:
    """`web` pretends to be `app`, or addresses `db` directly. A container's port is unbound just after its start."""
    cluster.received.clear()
    with cluster.instances["web"].open(socket.SOCK_RAW, socket.AF_PACKET) as raw:
        raw.bind(("eth0", 0))
        if not is_bound:
            cluster.h1.run("ip link set vethnx2 group 0")
        for macs in ((2, 1), (3, 1), (2, 4), (3, 4), (2, 255)):
            for source, target in ((APP_1, DB_1), (APP_1, DB_2), (APP_1, DB), (WEB_1, DB_1), (INTERNET, APP_1)):
                forged = frame(*macs, source, target, b"forged")
                raw.send(forged)
                raw.send(forged[:6] + b"\x06" + forged[7:])
                raw.send(forged[:12] + b"\x81\x00\x00\x00" * 2 + forged[12:])  # VLAN 0
        cluster.h1.run(f"ip link set vethnx2 group {0x4E5802}")
        raw.send(frame(2, 1, WEB_1, APP_1, b"genuine"))
    wait_for(lambda: b"genuine" in cluster.received)
    assert cluster.instances["app"].call(DB_1, 80, UDP)
    assert b"forged" not in cluster.received


def test_instance_cannot_attract_a_neighbors_traffic(cluster: Cluster) -> None:
    web = cluster.instances["web"]
    web.run(f"ip link set eth0 address 02:4e:58:00:00:04; ip address add {DB_1}/24 dev eth0")
    try:
        assert web.is_blocked(APP, 80, source=DB_1)
        cluster.h1.run("ip neighbor flush dev nexus0")
        assert cluster.h1.call(DB_1, 80).startswith("db:")
    finally:
        web.run(f"ip address delete {DB_1}/24 dev eth0; ip link set eth0 address 02:4e:58:00:00:02")


def test_ipv6_does_not_cross_the_bridge(cluster: Cluster) -> None:
    if not os.path.exists("/proc/sys/net/ipv6"):
        pytest.skip("the kernel has no IPv6")
    web = cluster.instances["web"]
    cluster.h1.run("ip address add fd00::1/64 dev nexus0 nodad")
    web.run("echo 0 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6; ip address add fd00::2/64 dev eth0 nodad")
    web.run("ip neighbor add fd00::1 lladdr 02:4e:58:00:00:01 dev eth0")
    with cluster.h1.open(UDP, socket.AF_INET6) as server, web.open(UDP, socket.AF_INET6) as client:
        server.bind(("fd00::1", 999))
        client.sendto(b"?", ("fd00::1", 999))
        server.settimeout(SILENCE)
        with pytest.raises(TimeoutError):
            server.recv(1)


def test_host_does_not_route_for_others(cluster: Cluster) -> None:
    cluster.outside.run(f"ip route add 198.19.0.0/16 via {cluster.h1.external}")
    cluster.h2.run(f"ip route add {INTERNET} via {cluster.h1.address} dev nexus-wg onlink")
    try:
        assert all(cluster.outside.is_blocked(address, 80) for address in (WEB, WEB_1, WEB_2))
        assert cluster.outside.resolve("web", server=(cluster.h1.address, 8304)) == ""
        assert cluster.h2.is_blocked(INTERNET, 80)
        neighbor = Machine(cluster.h1.stack)
        cluster.h1.run(f"ip link add eth1 up type veth peer name eth0 netns {neighbor.namespace.pid}")
        cluster.h1.run("ip address add 198.18.5.1/24 dev eth1")
        neighbor.run("ip address add 198.18.5.2/24 dev eth0; ip link set eth0 up; ip route add default via 198.18.5.1")
        cluster.outside.run(f"ip route add 198.18.5.0/24 via {cluster.h1.external}")
        assert neighbor.call(cluster.h1.external, 22)
        assert neighbor.is_blocked("198.18.1.1", 80)
    finally:
        cluster.outside.run("ip route delete 198.19.0.0/16")
        cluster.h2.run(f"ip route delete {INTERNET}")


def test_names_resolve_while_port_53_is_taken_and_published(firewalled: Cluster) -> None:
    firewalled.apply(publishing("web", 53))
    assert firewalled.outside.call(firewalled.h1.external, 53, UDP).startswith("web:80")
    assert firewalled.h1.call("127.0.0.53", 53).startswith("h1:53")
    for client in (firewalled.instances["app"], firewalled.h1):
        for name in ("web", "web.nexus.internal", "web.service.consul", "www", "www.nexus.internal"):
            assert (client.resolve(name), client.resolve(name, record_type=28)) == (WEB, "NODATA")  # musl requires NODATA
        assert client.resolve("host.docker.internal") == firewalled.h1.address
        assert client.resolve("unknown.nexus.internal") == "NXDOMAIN"
        assert client.resolve("outside.test") == INTERNET


def test_removed_name_stops_resolving(cluster: Cluster) -> None:
    cluster.apply(changed("web", aliases=("site",)))
    wait_for(lambda: (cluster.h1.resolve("site"), cluster.h1.resolve("www")) == (WEB, "NXDOMAIN"))


@pytest.mark.parametrize("kind", [TCP, UDP])
def test_published_port_shows_the_clients_address(firewalled: Cluster, kind: int) -> None:
    firewalled.apply(publishing("app"))
    host = firewalled.h1
    assert firewalled.outside.call(host.external, 7000, kind, INTERNET) == f"app:80 {INTERNET}"
    assert firewalled.outside.is_blocked(firewalled.h2.external, 7000, kind)
    for client in (host, firewalled.instances["app"], firewalled.instances["web.2"]):
        assert client.call(host.external, 7000, kind).startswith("app:80")


def test_publish_is_limited_to_an_address(cluster: Cluster) -> None:
    cluster.apply(publishing("app", address="127.0.0.1"))
    assert cluster.h1.call("127.0.0.1", 7000).startswith("app:80")
    assert cluster.outside.is_blocked(cluster.h1.external, 7000)
    cluster.apply(publishing("app", address=cluster.h1.external))
    assert cluster.h1.is_blocked("127.0.0.1", 7000)
    assert cluster.outside.call(cluster.h1.external, 7000)


@pytest.mark.parametrize(("service", "target"), [("web", 80), ("onhost", 9001)])
def test_publish_is_limited_to_source_networks(cluster: Cluster, service: str, target: int) -> None:
    cluster.apply(publishing(service, target, target, allow_from=("198.18.9.0/24", f"{INTERNET}/32")))
    assert cluster.outside.call(cluster.h2.external, target, source=INTERNET)
    assert cluster.outside.is_blocked(cluster.h2.external, target)


@pytest.mark.parametrize(("service", "target", "server"), [("web", 80, "web.2"), ("onhost", 9001, "h2")])
def test_load_balancer_forwards_a_published_port(firewalled: Cluster, service: str, target: int, server: str) -> None:
    firewalled.apply(publishing(service, target=target, on_balancers=True), failing=[WEB_1])
    for kind in (TCP, UDP):
        assert firewalled.outside.call(firewalled.h1.external, 7000, kind) == f"{server}:{target} {firewalled.h1.address}"
    assert firewalled.outside.is_blocked(firewalled.h2.external, 7000)


def test_publish_cannot_take_over_ssh(cluster: Cluster) -> None:
    cluster.apply(publishing("app", 22))
    assert cluster.outside.call(cluster.h1.external, 22).startswith("h1:22")


@pytest.mark.parametrize("others", [SERVICES, {}], ids=["one-change", "many-changes"])
def test_udp_client_does_not_follow_an_address_to_another_service(cluster: Cluster, others: dict[str, ServiceEntry]) -> None:
    cluster.apply(SERVICES, failing=[WEB_1])
    with cluster.h1.open(UDP) as client:
        client.sendto(b"?", (WEB, 80))
        assert client.recv(100).startswith(b"web.2:")
        web = replace(SERVICES["web"], endpoints=SERVICES["web"].endpoints[:1])
        cluster.apply({**others, "web": web, "empty": replace(SERVICES["empty"], endpoints=(endpoint("empty", WEB_2),))})
        client.sendto(b"?", (WEB, 80))
        assert client.recv(100).startswith(b"web:")


def test_udp_client_reaches_a_port_that_is_published_later(cluster: Cluster) -> None:
    with cluster.outside.open(UDP) as client:
        client.sendto(b"?", (cluster.h1.external, 7000))
        cluster.apply(publishing("app"))
        client.sendto(b"?", (cluster.h1.external, 7000))
        assert client.recv(100).startswith(b"app:")


@pytest.mark.slow
def test_updates_lose_no_connection(cluster: Cluster) -> None:
    def update() -> None:
        for address in (WEB_1, WEB_2) * 15:
            cluster.apply(SERVICES, failing=[address])

    with ThreadPoolExecutor(1) as thread:
        updates = thread.submit(update)
        while not updates.done():
            assert cluster.instances["app"].call(WEB, 8080)
        updates.result()


@pytest.mark.parametrize("restart", [False, True])
def test_flushed_rules_are_restored_without_consul(cluster: Cluster, restart: bool) -> None:
    cluster.h1.run("nft flush ruleset")
    if restart:
        cluster.h1.start_router()
    assert cluster.h1.tick() == ("", cluster.serial)
    assert cluster.instances["app"].call(DB, 80)
    assert cluster.instances["web"].is_blocked(DB_1, 80)


def test_idle_router_does_not_reload_its_rules(cluster: Cluster) -> None:
    before = cluster.h1.namespace.run("nft --handle list ruleset")
    cluster.apply(SERVICES)
    assert cluster.h1.namespace.run("nft --handle list ruleset") == before


def test_namespaces_add_no_mounts(cluster: Cluster) -> None:
    """Each mount on the host slows down the start of every command."""
    assert "/run/netns/nexus-" not in cluster.h1.namespace.run("cat /proc/self/mountinfo")


def test_older_table_is_ignored(cluster: Cluster) -> None:
    error, confirmed = cluster.h1.tick(network_state({}, cluster.serial - 1))
    assert (bool(error), confirmed) == (True, cluster.serial)
    assert cluster.h1.call(WEB, 80)


def test_table_that_cannot_be_saved_is_applied_but_not_confirmed(cluster: Cluster) -> None:
    cluster.h1.namespace.run("mount -t tmpfs -o ro tmpfs /run/state")
    error, confirmed = cluster.h1.tick(network_state({}, cluster.serial + 1))
    cluster.h1.namespace.run("umount /run/state")
    assert (bool(error), confirmed) == (True, cluster.serial)
    assert cluster.h1.is_blocked(WEB, 80)
    assert cluster.instances["app"].is_blocked(INTERNET, 80)  # an address that is not in the table


@pytest.mark.parametrize(
    "fields",
    [
        {"address": f"{EMPTY} accept; flush ruleset"},
        {"address": WEB_1},
        {"aliases": (f"x\n{INTERNET} web",)},
        {"endpoints": (replace(endpoint("empty", WEB_1), address="127.0.0.1"),)},
        {"publish": (PortMapping(host=70000, container=80),)},
        {"publish": (PortMapping(host=80, container=80, address="}"),)},
        {"publish": (PortMapping(host=80, container=80, allow_from=("}",)),)},
    ],
)
def test_invalid_service_is_reported_and_does_not_block_the_others(cluster: Cluster, fields: dict[str, Any]) -> None:
    error, confirmed = cluster.h1.tick(network_state(changed("empty", **fields), cluster.serial + 1))
    assert (error.split()[-1], confirmed) == ("empty", cluster.serial + 1)
    assert cluster.h1.call(WEB, 80)


def test_one_off_runs_get_their_own_addresses_and_networks(cluster: Cluster) -> None:
    host, requests = cluster.h2, {"new.release": "internal default back", "web.run-1": "external default front"}
    footprint = "ls /run/netns /run/nexus-router/leases /run/nexus-router/routed /sys/class/net; nft list ruleset"
    before = host.namespace.run(footprint)
    for name, request in requests.items():
        (host.root / f"run/nexus-worker/{name}.network").write_text(request + "\n")
    with ThreadPoolExecutor() as pool:
        starts = [pool.submit(host.attach, name) for name in requests]
        wait_for(lambda: host.tick() and all(start.done() for start in starts))
    release, run = (start.result() for start in starts)
    assert {release.call(DB, 80).split()[1], run.call(WEB, 80).split()[1]} == {"198.19.2.231", "198.19.2.232"}
    assert release.is_blocked(INTERNET, 80)
    assert run.is_blocked(DB, 80)
    for name in requests:
        host.namespace.run(f"sh {quote(str(SCRIPT))} detach {name}")
    host.tick()
    assert host.namespace.run(footprint) == before


def test_single_host_routes_without_a_mesh_and_removal_leaves_nothing() -> None:
    with ExitStack() as stack:
        host = RouterHost(stack, 1, Machine(stack), bridge_netfilter=False)
        assert host.tick(network_state(SERVICES)) == ("", 1)
        with host.attach(APP_1).open() as server, host.open() as client:
            server.bind(("", 80))
            server.listen()
            client.connect((APP, 80))
        host.namespace.run(
            f"mount -t tmpfs tmpfs /var/lib; . {quote(str(SCRIPTS_DIR))}/lib/remove_routing.sh; remove_routing"
        )
        leftovers = "nft list ruleset; ls /run/netns; ls /sys/class/net/nexus0/brif; cat /proc/sys/net/ipv4/ip_forward"
        assert host.namespace.run(leftovers) == "0\n"


def test_load_balancer_aborts_connections_to_a_dead_host_but_not_to_a_draining_instance(cluster: Cluster) -> None:
    with cluster.instances["web.2"].open() as server, cluster.h1.open() as client:
        server.bind((WEB_2, 0))
        server.listen()
        client.connect(server.getsockname())
        services = changed("web", endpoints=(endpoint("web", WEB_1), endpoint("web.2", WEB_2, draining=True)))
        cluster.apply(services)
        client.sendall(b"x")
        cluster.h1.tick(replace(network_state(services, cluster.serial), live_hosts=("h1",)))
        with pytest.raises(ConnectionAbortedError):
            client.sendall(b"x")


@pytest.mark.parametrize("is_on_host", [False, True])
def test_client_that_only_waits_is_reset_once_its_server_on_a_dead_host_is_replaced(
    cluster: Cluster, is_on_host: bool
) -> None:
    node = cluster.h1 if is_on_host else cluster.instances["app"]
    with cluster.instances["db.2"].open() as remote, cluster.instances["db"].open() as local:
        for server in (remote, local):
            server.bind(("", 6379))
            server.listen()
        with node.open() as to_dead, node.open() as to_live:
            for client, failing in ((to_dead, DB_1), (to_live, DB_2)):
                cluster.apply(SERVICES, failing=[failing])
                client.connect((DB, 6379))
            cluster.h1.tick(replace(network_state(SERVICES, cluster.serial), live_hosts=("h1",)))
            with pytest.raises(ConnectionAbortedError):
                to_dead.recv(1)
            to_live.sendall(b"x")
