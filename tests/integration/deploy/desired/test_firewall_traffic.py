"""Tests for the firewall rules with real nftables and real traffic between network namespaces."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

import pytest

from fabfile.deploy.desired.firewall import (
    ROUTER_MARK,
    cluster_addresses,
    firewall_manifest,
    firewall_view,
)
from fabfile.session.facts.paths import FIREWALL_RULES_FILE
from tests.support.samples.cluster import ADDRESSES, CLUSTER

HOST = "10.77.2.1"  # w1's address in the mesh
OWN = "10.0.0.2"  # w1's address on the provider's network
MESH_PORT = 8302
CONSUL_PORTS = ((8300, "tcp"), (8301, "tcp"), (8301, "udp"))
SERVICE, OTHER = 8080, 8500
PUBLISHED = 25565  # permitted by the router
FORWARDED = 2222  # forwarded to a container's port 22; FORWARDED + 1 is forwarded there too, but is not opened
# Peer name -> the host's interface, the host's address on it, and the peer's address.
WAYS = {
    "container": ("docker0", "172.17.0.1", "172.17.0.2"),
    "container on a network of its own": ("br-0123456789ab", "192.168.144.1", "192.168.144.2"),
    "neighbour": ("nexus-wg", HOST, "10.77.2.9"),  # a veth pair: the rules see only the interface's name
    "stranger": ("eth1", "198.18.9.1", "198.18.9.2"),
}
# Peers whose source address belongs to the cluster, but whose packets do not arrive through the mesh.
_OFF_MESH = {
    "host outside the mesh": ("eth0", OWN, "10.0.0.3"),
    "spoofer": ("eth2", "10.77.3.254", "10.77.3.1"),
}
OUTSIDERS = ("stranger", *_OFF_MESH)
CONTAINER = WAYS["container"][2]
SERVER = """
import socket, sys, threading
def serve(listener):
    while True:
        listener.accept()[0].close()
for port in sys.argv[1:]:
    threading.Thread(target=serve, args=(socket.create_server(("", int(port))),)).start()
print("ready", flush=True)
"""
# Replies to each datagram, so that the client can detect that it arrived.
_UDP_SERVER = """
import socket, sys, threading
def bind(port):
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.bind(("", port))
    return sock
def reply(sock):
    while True:
        sock.sendto(b"here", sock.recvfrom(9)[1])
for port in sys.argv[1:]:
    threading.Thread(target=reply, args=(bind(int(port)),)).start()
print("ready", flush=True)
"""
_UDP_CLIENT = """
import socket, sys
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.settimeout(float(sys.argv[3]))
sock.sendto(b"who", (sys.argv[1], int(sys.argv[2])))
assert sock.recv(9) == b"here"
"""
_CLIENT = """
import socket, sys
socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3])).close()
"""


def namespaces_work() -> bool:
    if os.geteuid() != 0 or any(shutil.which(tool) is None for tool in ("unshare", "nsenter", "ip", "nft")):
        return False
    probe = "ip link add name v0 type veth peer name v1 && ip link add name docker0 type bridge && nft add table inet x"
    return subprocess.run(["unshare", "-n", "sh", "-c", probe], capture_output=True, check=False).returncode == 0


pytestmark = pytest.mark.skipif(not namespaces_work(), reason="needs root, network namespaces and nftables")


@dataclass
class Host:
    """A firewalled host and its peers.

    Attributes:
        inside: The PID of a process in the host's network namespace.
        others: Peer name -> the PID of a process in that peer's namespace.
    """

    inside: int
    others: dict[str, int]

    def reaches(self, peer: str, port: int, protocol: str = "tcp", address: str = HOST, timeout: float = 30) -> bool:
        argv = [sys.executable, "-IS", "-c", _CLIENT if protocol == "tcp" else _UDP_CLIENT, address, str(port), str(timeout)]
        return enter(self.others[peer], *argv, check=False).returncode == 0

    def blocks(self, peer: str, port: int, protocol: str = "tcp", address: str = HOST) -> bool:
        """A dropped packet gets no reply, so this waits only briefly. Load cannot make it fail."""
        return not self.reaches(peer, port, protocol, address, timeout=0.3)


def enter(pid: int, *argv: str, check: bool = True, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(["nsenter", "-t", str(pid), "-n", *argv], check=check, capture_output=True, text=True, input=stdin)


def namespace(stack: ExitStack) -> int:
    process = subprocess.Popen(["unshare", "-n", "sleep", "300"])
    stack.callback(lambda: (process.kill(), process.wait()))
    own_namespace = os.readlink("/proc/self/ns/net")
    while os.readlink(f"/proc/{process.pid}/ns/net") == own_namespace:
        time.sleep(0.01)
    return process.pid


def connect(host: int, other: int, device: str, address: str, peer_address: str) -> None:
    """Connect a peer to the host: a container through a bridge, as Docker does, and other peers directly."""
    bridged = device.startswith(("docker", "br-"))
    end = f"v{other}" if bridged else device
    bridge = f"ip link add {device} type bridge && ip link set {end} master {device} up && " if bridged else ""
    peer_setup = (
        f"ip addr add {peer_address}/24 dev v && ip link set v up && ip link set lo up && ip route add default via {address}"
    )
    enter(
        host,
        "sh",
        "-c",
        f"ip link add {end} type veth peer name v netns {other} && {bridge}"
        f"ip addr add {address}/24 dev {device} && ip link set {device} up",
    )
    enter(other, "sh", "-c", peer_setup)


def serve(stack: ExitStack, pid: int, program: str, *ports: int) -> None:
    argv = ["nsenter", "-t", str(pid), "-n", sys.executable, "-c", program, *map(str, ports)]
    server = stack.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
    stack.callback(server.kill)
    assert server.stdout is not None
    assert server.stdout.readline() == "ready\n"


# The DNAT rule that Docker creates for a published port.
DOCKER_NAT = f"""
table ip nat {{
	chain prerouting {{
		type nat hook prerouting priority dstnat
		iifname != "docker0" meta l4proto {{ tcp, udp }} th dport {{ {FORWARDED}, {FORWARDED + 1} }} dnat to 172.17.0.2:22
	}}
}}
"""


# Marks packets at the router's priority. The router's own tests cover which packets it permits.
PERMITS = f"""
table inet permits {{
	chain input {{
		type filter hook input priority -10
		meta l4proto {{ tcp, udp }} th dport {PUBLISHED} meta mark set {ROUTER_MARK}
	}}
	chain forward {{
		type filter hook forward priority -10
		meta l4proto {{ tcp, udp }} ct original proto-dst {FORWARDED} meta mark set {ROUTER_MARK}
	}}
}}
"""


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with firewalled_host() as firewalled:
        enter(firewalled.inside, "nft", "-f", "-", stdin=PERMITS)
        yield firewalled


@contextmanager
def firewalled_host(firewall: bool = True) -> Iterator[Host]:
    """`admin_from` is set, so that the rules contain the hosts' addresses and could wrongly trust them."""
    cluster, ways = replace(CLUSTER, admin_from=("203.0.113.0/24",), firewall=firewall), WAYS | _OFF_MESH
    view = firewall_view(cluster, cluster.host("w1"), cluster_addresses(ADDRESSES.values()), (22,), ufw=False)
    (rules,) = (f.content for f in firewall_manifest(view).files if f.path == FIREWALL_RULES_FILE)
    with ExitStack() as stack:
        inside = namespace(stack)
        others = {peer: namespace(stack) for peer in ways}
        enter(inside, "ip", "link", "set", "lo", "up")
        for peer, link in ways.items():
            connect(inside, others[peer], *link)
        for program in (SERVER, _UDP_SERVER):
            serve(stack, inside, program, SERVICE, OTHER, PUBLISHED, 8300, 8301, MESH_PORT)
            serve(stack, others["container"], program, 22)
        enter(inside, "nft", "-f", "-", stdin=(rules or b"").decode())
        enter(inside, "nft", "-f", "-", stdin=DOCKER_NAT)
        enter(inside, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        yield Host(inside, others)


@pytest.mark.parametrize("peer", [*WAYS, *_OFF_MESH])
def test_port_without_the_routers_mark_is_closed(host: Host, peer: str) -> None:
    assert host.blocks(peer, SERVICE)


def test_disabled_firewall_filters_only_the_mesh() -> None:
    with firewalled_host(firewall=False) as host:
        enter(host.inside, "nft", "-f", "-", stdin=PERMITS)
        assert host.reaches("stranger", OTHER)
        assert host.blocks("neighbour", OTHER)
        assert all(host.reaches("neighbour", *port) for port in (*CONSUL_PORTS, (PUBLISHED, "tcp")))


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_port_with_the_routers_mark_is_reachable_from_anywhere(host: Host, protocol: str) -> None:
    """Covers a local port and a forwarded one."""
    for port in (PUBLISHED, FORWARDED):
        assert host.reaches("neighbour", port, protocol)
        assert host.reaches("stranger", port, protocol)
    for port in (SERVICE, FORWARDED + 1):
        assert all(host.blocks(peer, port, protocol) for peer in OUTSIDERS)


@pytest.mark.parametrize(("port", "protocol"), CONSUL_PORTS)
def test_consul_ports_accept_only_the_mesh_interface(host: Host, port: int, protocol: str) -> None:
    assert host.reaches("neighbour", port, protocol)
    assert all(host.blocks(peer, port, protocol) for peer in (*OUTSIDERS, "container"))


@pytest.mark.parametrize("peer", OUTSIDERS)
def test_mesh_port_accepts_udp_from_anywhere(host: Host, peer: str) -> None:
    """This also shows that these peers have a working path, so that it is the firewall that blocks them elsewhere."""
    assert host.reaches(peer, MESH_PORT, "udp", OWN)
    assert host.reaches(peer, MESH_PORT, "udp", HOST)
    assert host.blocks(peer, MESH_PORT, "tcp", OWN)


def test_cluster_ports_are_closed_outside_the_mesh(host: Host) -> None:
    ports = (*CONSUL_PORTS, (SERVICE, "tcp"), (FORWARDED + 1, "tcp"))
    assert all(host.blocks("host outside the mesh", port, protocol, OWN) for port, protocol in ports)


def test_outsider_cannot_route_to_container(host: Host) -> None:
    """Any machine on the host's network segment can use the host as its gateway."""
    assert host.blocks("stranger", 22, address=CONTAINER)
    assert host.reaches("container on a network of its own", 22, address=CONTAINER)
