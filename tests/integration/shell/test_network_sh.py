"""Tests for scripts/network.sh with real WireGuard in network namespaces. check_mesh.py tests each link."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote

import pytest

from fabfile.common.scripts import load_shell_script
from fabfile.config.model.network import LAB_RANGE, MESH_DEVICE, MESH_PORT, MeshNode, host_address, subnet_of
from fabfile.session.network.peers import Peer, render_peers
from fabfile.session.ssh.host_call import encode_call
from fabfile.session.workspace.vault.mesh import with_new_keys
from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import MeshPeers
from nexus_agents.protocol.codec import decode
from tests.support.hosts.namespace import PATH, Namespace

pytestmark = pytest.mark.slow
WAIT_SECONDS = 40.0


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@dataclass
class Machine:
    """A host with the subnet `node.subnet` of the mesh, and its own network 198.18.SUBNET.0/24 behind the router."""

    namespace: Namespace
    directory: Path
    node: MeshNode
    process: subprocess.Popen[bytes] | None = field(default=None, init=False)

    @property
    def address(self) -> str:
        return host_address(LAB_RANGE, self.node.subnet)

    @property
    def endpoint(self) -> str:
        return f"198.18.{self.node.subnet}.2:{MESH_PORT}"

    def peer(self, *endpoints: str) -> Peer:
        return Peer(self.directory.name, self.node.public_key or "", subnet_of(self.address), endpoints or (self.endpoint,))

    def write_peers(self, *peers: Peer) -> None:
        (self.directory / "mesh.peers").write_text(render_peers((self.peer(), *peers)))

    def start(self, *peers: Peer) -> None:
        self.write_peers(*peers)
        self.process = subprocess.Popen(self._argv("mesh"), start_new_session=True, stdout=subprocess.DEVNULL)
        # The script adds the route once `wg` is safe to run.
        wait_for(lambda: MESH_DEVICE in self.namespace.run("ip route") or not self.is_running())
        assert self.is_running()
        wait_for(lambda: len(self.namespace.run(f"wg show {MESH_DEVICE} peers 2>/dev/null || :").split()) == len(peers))

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def reload(self, *peers: Peer) -> None:
        self.write_peers(*peers)
        subprocess.run(self._argv("reload"), check=True)

    def stop(self) -> None:
        """End the script's processes and delete the interface, as the unit does."""
        if self.process:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None
            self.namespace.run(f"ip link delete dev {MESH_DEVICE} 2>/dev/null || :")

    def link_to(self, other: Machine, timeout: float = WAIT_SECONDS) -> tuple[str, str]:
        """Return the state of the link and its current endpoint."""
        command = encode_call(calls.CHECK_MESH, MeshPeers(MESH_DEVICE, [other.address], timeout, 0.03)).as_one_command()
        [test] = decode(calls.CHECK_MESH.result(), self.namespace.run(shlex.join(command)))
        return test.state.value, test.endpoint

    def saved_endpoints(self) -> list[str]:
        file = self.directory / "endpoints"
        return [line.split()[0] for line in file.read_text().splitlines()] if file.exists() else []

    def _argv(self, verb: str) -> list[str]:
        directories = (f"{name}_DIRECTORY={self.directory}" for name in ("CONFIGURATION", "STATE"))
        arguments = (verb, self.address, LAB_RANGE, self.directory.name, str(MESH_PORT))
        return [*self.namespace.prefix, "env", "-i", *directories, "/bin/sh", str(self.directory / "network.sh"), *arguments]


class Network:
    """Machines that reach each other through one router, over IPv4 and IPv6."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack, self._directory = stack, directory
        self.router = Namespace(stack)
        self.router.run("echo 1 >/proc/sys/net/ipv4/ip_forward")

    def add(self, number: int) -> Machine:
        machine = Machine(Namespace(self._stack), self._directory / f"h{number}", with_new_keys(MeshNode(number)))
        self._stack.callback(machine.stop)
        machine.directory.mkdir()
        (machine.directory / "secret-mesh-key").write_text(f"{machine.node.private_key}\n")
        (machine.directory / "network.sh").write_text(load_shell_script("network"))
        self.router.run(
            f"ip link add to{number} type veth peer name eth0 netns {machine.namespace.pid}; "
            f"ip address add 198.18.{number}.1/24 dev to{number}; ip link set to{number} up"
        )
        machine.namespace.run(
            f"ip address add 198.18.{number}.2/24 dev eth0; ip link set eth0 up; ip route add default via 198.18.{number}.1"
        )
        return machine

    def add_ipv6(self, machine: Machine) -> str:
        """Give the machine an IPv6 address, and return its endpoint."""
        if not Path("/proc/sys/net/ipv6").exists():
            pytest.skip("the kernel has no IPv6")
        number = machine.node.subnet
        prefix = f"2001:db8:{number}:"
        self.router.run(f"echo 1 >/proc/sys/net/ipv6/conf/all/forwarding; ip address add {prefix}:1/64 dev to{number} nodad")
        machine.namespace.run(f"ip address add {prefix}:2/64 dev eth0 nodad; ip -6 route add default via {prefix}:1")
        return f"[{prefix}:2]:{MESH_PORT}"


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    programs = ("wg", "wireguard-go", "nft", "ip", "unshare", "nsenter")
    if os.geteuid() != 0 or not Path("/dev/net/tun").exists() or not all(shutil.which(p, path=PATH) for p in programs):
        pytest.skip("requires root, /dev/net/tun, and the packages wireguard-tools, wireguard-go and nftables")
    with ExitStack() as stack:
        yield Network(stack, tmp_path)


@pytest.fixture
def pair(network: Network) -> tuple[Machine, Machine]:
    """Two machines with a working link."""
    first, second = network.add(1), network.add(2)
    first.start(second.peer())
    second.start(first.peer())
    assert first.link_to(second) == ("up", second.endpoint)
    return first, second


def test_second_endpoint_is_tried_and_saved_if_the_first_is_wrong(network: Network) -> None:
    first, second = network.add(1), network.add(2)
    unused = f"198.18.9.9:{MESH_PORT}"
    second.start(first.peer(unused))
    first.start(second.peer(unused, second.endpoint))
    assert first.link_to(second, timeout=1) == ("no-handshake", unused)
    assert first.link_to(second) == ("up", second.endpoint)
    wait_for(lambda: first.saved_endpoints() == [second.endpoint])
    first.stop()
    first.start(second.peer(unused, second.endpoint))
    assert first.link_to(second, timeout=4) == ("up", second.endpoint)  # before the first change of endpoint


def test_ipv6_endpoint_connects(network: Network) -> None:
    first, second = network.add(1), network.add(2)
    endpoints = network.add_ipv6(first), network.add_ipv6(second)
    first.start(second.peer(endpoints[1]))
    second.start(first.peer(endpoints[0]))
    assert first.link_to(second) == ("up", endpoints[1])


def test_peer_behind_nat_is_reconnected_at_once_after_a_restart(network: Network) -> None:
    """The hidden peer would need 15 s to notice that its session has ended."""
    public, hidden = network.add(1), network.add(2)
    network.router.add_rule("postrouting", 'oifname "to1" meta l4proto udp snat ip to 198.18.1.1:40000', "nat")
    network.router.add_rule("forward", 'oifname "to2" ct state new drop')
    public.start(hidden.peer())
    hidden.start(public.peer())
    assert public.link_to(hidden) == ("up", "198.18.1.1:40000")
    wait_for(lambda: public.saved_endpoints() == ["198.18.1.1:40000"])
    public.stop()
    public.start(hidden.peer())
    assert public.link_to(hidden, timeout=4) == ("up", "198.18.1.1:40000")


def test_reload_removes_a_peer_and_keeps_the_other_sessions(network: Network) -> None:
    first, kept, removed = (network.add(number) for number in (1, 2, 3))
    first.start(kept.peer(), removed.peer())
    for machine in (kept, removed):
        machine.start(first.peer())
        assert machine.link_to(first)[0] == "up"
    handshake = f"wg show {MESH_DEVICE} latest-handshakes | grep -F {kept.node.public_key}"
    before = first.namespace.run(handshake)
    first.reload(kept.peer())
    assert removed.link_to(first, timeout=2)[0] == "no-reply"
    assert first.link_to(removed, timeout=1) == ("no-handshake", "")
    assert first.link_to(kept, timeout=4)[0] == "up"
    assert first.namespace.run(handshake) == before


def test_path_that_drops_large_packets_is_reported(network: Network, pair: tuple[Machine, Machine]) -> None:
    network.router.add_rule("forward", "meta length > 1400 drop")
    assert pair[0].link_to(pair[1], timeout=2)[0] == "large-packets-lost"


def test_dropped_gossip_port_is_reported(pair: tuple[Machine, Machine]) -> None:
    pair[1].namespace.add_rule("input", "tcp dport 8301 drop")
    assert pair[0].link_to(pair[1])[0] == "filtered"


def test_stopped_mesh_is_reported_and_its_range_is_unreachable(pair: tuple[Machine, Machine]) -> None:
    first, second = pair
    first.stop()
    assert first.link_to(second) == ("no-interface", "")
    assert "No route to host" in first.namespace.run(f"! ip route get {second.address} 2>&1")


# Widens the gap between wireguard-go's bind and listen. Like wireguard-go, it fails if its socket is deleted meanwhile.
SLOW_WIREGUARD = f"""
import os, socket, sys, time
os.makedirs("/run/wireguard", exist_ok=True)
with socket.socket(socket.AF_UNIX) as control:
    control.bind("/run/wireguard/{MESH_DEVICE}.sock")
    time.sleep(1)
    os.unlink(control.getsockname())
os.execvp("wireguard-go", sys.argv)
"""


def test_control_socket_is_left_alone_until_it_listens(network: Network) -> None:
    machine = network.add(1)
    program, script = machine.directory / "slow-wireguard", machine.directory / "network.sh"
    program.write_text(SLOW_WIREGUARD)
    script.write_text(script.read_text().replace('exec "$program"', f"exec {quote(sys.executable)} {program}"))
    machine.start(network.add(2).peer())
