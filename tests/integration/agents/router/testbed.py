"""Two hosts with real routers, dnsmasq and instance namespaces, and a stand-in for the internet.

A veth pair replaces WireGuard. No namespace has a link to the machine's own network.
"""

from __future__ import annotations

import ctypes
import json
import os
import selectors
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path
from shlex import quote
from typing import Any

from fabfile.common.resources import AGENT_SOURCES_DIR, SCRIPTS_DIR
from fabfile.config.model.network import LAB_RANGE
from nexus_agents.common.network_state import NetworkState
from nexus_agents.protocol.codec import encode, from_data
from nexus_agents.protocol.network import ClusterHost, HostHealth, InstanceHealth, NetworkTable, ServiceEntry, TableVersion
from nexus_agents.router.model import RouterSettings
from tests.support.hosts.namespace import PATH, Namespace
from tests.support.polling import TIMEOUT, wait_for

SCRIPT = SCRIPTS_DIR / "instance-network.sh"
INTERNET, METADATA, RESOLVER = "198.18.9.9", "169.254.169.254", "198.19.0.53"
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
SILENCE = 0.2  # seconds to wait for a reply that must not arrive
_SYSTEMD_RUN = '#!/bin/sh\nwhile [ "${1#--}" != "$1" ]; do shift; done; exec "$@"'  # these hosts have no systemd
HOSTS = {
    f"h{n}": ClusterHost(address=f"198.19.{n}.1", roles=("worker",), external_addresses=(f"198.18.{n}.2",)) for n in (1, 2)
}


def network_state(services: Mapping[str, ServiceEntry], serial: int = 1, failing: Collection[str] = ()) -> NetworkState:
    """Return a state in which every endpoint passes its check, except those at the addresses `failing`."""
    health: dict[str, dict[str, InstanceHealth]] = {host: {} for host in HOSTS}
    for e in (endpoint for service in services.values() for endpoint in service.endpoints):
        address = None if e.host_network else e.address
        health[e.host][e.instance] = InstanceHealth(revision=e.revision, address=address, passing=e.address not in failing)
    return NetworkState(
        table=NetworkTable(version=TableVersion(epoch=1, serial=serial), hosts=HOSTS, services=services),
        health={host: HostHealth(instances=instances) for host, instances in health.items()},
        live_hosts=tuple(HOSTS),
    )


class Node:
    """A network namespace in which the test opens sockets."""

    def __init__(self, path: str) -> None:
        self._path = path

    def open(self, kind: int = TCP, family: int = socket.AF_INET, protocol: int = 0) -> socket.socket:
        def create() -> socket.socket:
            with open(self._path, "rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return socket.socket(family, kind, protocol)

        with ThreadPoolExecutor(1) as thread:  # only that thread enters the namespace
            channel = thread.submit(create).result()
        channel.settimeout(TIMEOUT / 6)
        return channel

    def run(self, command: str) -> None:
        subprocess.run(["nsenter", f"--net={self._path}", "sh", "-ec", command], env={"PATH": PATH}, check=True)

    def call(self, address: str, port: int, kind: int = TCP, source: str = "", timeout: float | None = None) -> str:
        """Return the server's reply `NAME:PORT CLIENT`, or "" if there is none."""
        with self.open(kind) as channel:
            channel.settimeout(timeout or channel.gettimeout())
            channel.bind((source, 0))
            with suppress(OSError):
                channel.connect((address, port))
                if kind == UDP:
                    channel.send(b"?")
                return channel.recv(100).decode()
        return ""

    def is_blocked(self, address: str, port: int, kind: int = TCP, source: str = "") -> bool:
        return not self.call(address, port, kind, source, SILENCE)

    def resolve(self, name: str, record_type: int = 1, server: tuple[str, int] = (RESOLVER, 53)) -> str:
        """Return the address, NODATA, NXDOMAIN or REFUSED, or "" without a reply."""
        labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
        with self.open(UDP) as channel, suppress(OSError):
            channel.connect(server)
            channel.send(struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + labels + struct.pack("!x2H", record_type, 1))
            reply = channel.recv(512)
            return socket.inet_ntoa(reply[-4:]) if reply[7] else {0: "NODATA", 3: "NXDOMAIN", 5: "REFUSED"}[reply[3] & 15]
        return ""


class Machine(Node):
    """A node with its own /run."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.namespace = stack, Namespace(stack)
        self.root = Path(f"/proc/{self.namespace.pid}/root")
        super().__init__(f"/proc/{self.namespace.pid}/ns/net")

    def start_daemon(self, *argv: str) -> None:
        process = subprocess.Popen([*self.namespace.prefix, *argv], env={"PATH": PATH}, start_new_session=True)
        self.stack.callback(process.wait)
        self.stack.callback(os.killpg, process.pid, signal.SIGKILL)


class RouterHost(Machine):
    """Host `number`, which is also a load balancer if it is the first."""

    def __init__(self, stack: ExitStack, number: int, outside: Machine, bridge_netfilter: bool) -> None:
        super().__init__(stack)
        self.address, self.external = f"198.19.{number}.1", f"198.18.{number}.2"
        self._settings = RouterSettings(
            host=f"h{number}", address=self.address, range=LAB_RANGE, balancer=number == 1, state="/run/state"
        )
        outside.run(
            f"ip link add to{number} up type veth peer name eth0 netns {self.namespace.pid}; "
            f"ip address add 198.18.{number}.1/24 dev to{number}"
        )
        self.namespace.run(f"""
            ip address add {self.external}/24 dev eth0; ip link set eth0 up; ip route add default via 198.18.{number}.1
            cd /proc/sys/net; echo 0 >ipv4/ip_forward
            [ ! -d bridge ] || echo {bridge_netfilter:d} >bridge/bridge-nf-call-iptables
            mkdir /run/bin; echo {quote(_SYSTEMD_RUN)} >/run/bin/systemd-run; chmod +x /run/bin/systemd-run
            mkdir /run/state /run/nexus-worker; echo nameserver {INTERNET} >/run/resolv.conf
            target=$(readlink -m /etc/resolv.conf); case $target in /run/*) install -D /dev/null $target ;; esac
            mount --bind /run/resolv.conf /etc/resolv.conf
            sh {quote(str(SCRIPTS_DIR))}/network.sh bridge {self.address} {LAB_RANGE}""")
        self.start_router()

    def start_router(self) -> None:
        """Start a new router process. An earlier one gets no more ticks."""
        driver = [sys.executable, str(Path(__file__).with_name("driver.py"))]
        argv = [*self.namespace.prefix, *driver, json.dumps(asdict(self._settings)), str(SCRIPT)]
        env, pipe = {"PATH": f"/run/bin:{PATH}", "PYTHONPATH": str(AGENT_SOURCES_DIR.parent)}, subprocess.PIPE
        self._router = self.stack.enter_context(subprocess.Popen(argv, stdin=pipe, stdout=pipe, env=env, umask=0o022))

    def tick(self, state: NetworkState | None = None) -> tuple[str, int | None]:
        """Return the router's error, and the serial that it has confirmed. Without `state`, Consul is down."""
        assert self._router.stdin
        assert self._router.stdout
        self._router.stdin.write((encode(state) if state else b"null") + b"\n")
        self._router.stdin.flush()
        error, confirmed = json.loads(self._router.stdout.readline())
        return error, from_data(TableVersion, confirmed).serial if confirmed else None

    def attach(self, name: str) -> Node:
        self.namespace.run(f"sh {quote(str(SCRIPT))} attach {name}")
        path = (self.root / f"run/netns/nexus-{name}").readlink()  # /proc/PID/ns/net
        self.stack.callback(os.kill, int(path.parts[2]), signal.SIGKILL)
        return Node(str(path))


class Cluster:
    """The hosts, and an instance for each endpoint of `services`, by instance name.

    Attributes:
        received: The payloads of all datagrams that reached a server.
    """

    def __init__(self, stack: ExitStack, services: Mapping[str, ServiceEntry], bridge_netfilter: bool) -> None:
        self._stack, self._selector, self.serial = stack, stack.enter_context(selectors.DefaultSelector()), 0
        self.received: list[bytes] = []
        self.outside = Machine(stack)
        self.outside.run(
            f"ip address add {INTERNET} dev lo; ip address add {METADATA} dev lo; echo 1 >/proc/sys/net/ipv4/ip_forward"
        )
        self.outside.start_daemon("dnsmasq", "-kRh", "-C/dev/null", "--pid-file", f"--address=/outside.test/{INTERNET}")
        self._serve(self.outside, "outside", 22, 80)
        self.h1, self.h2 = (RouterHost(stack, number, self.outside, bridge_netfilter) for number in (1, 2))
        self.h1.run(f"ip link add nexus-wg type veth peer name nexus-wg netns {self.h2.namespace.pid}")
        hosts = {"h1": self.h1, "h2": self.h2}
        for host, peer in ((self.h1, self.h2), (self.h2, self.h1)):
            route = f"ip route add {LAB_RANGE} via {peer.address} dev nexus-wg onlink src {host.address}"
            host.run(f"ip link set nexus-wg up; {route}")
        self.apply(services)
        for name, host in hosts.items():
            self._serve(host, name, 22, 53, 874, 875, 8301, 9000, 9001)
            host.start_daemon("sh", str(SCRIPT), "dns")
        endpoints = (e for service in services.values() for e in service.endpoints if not e.host_network)
        self.instances = {e.instance: hosts[e.host].attach(e.address) for e in endpoints}
        for name, instance in self.instances.items():
            self._serve(instance, name, 80, 81)
        stopped = threading.Event()
        thread = threading.Thread(target=self._reply, args=(stopped,))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stopped.set)
        wait_for(lambda: all(h.resolve("x", server=(h.address, port)) for h in hosts.values() for port in (8304, 8305)))

    def apply(self, services: Mapping[str, ServiceEntry], failing: Collection[str] = ()) -> None:
        """Publish the next table, which both routers must confirm."""
        self.serial += 1
        for host in (self.h1, self.h2):
            result = host.tick(network_state(services, self.serial, failing))
            assert result == ("", self.serial), result

    def _serve(self, node: Node, name: str, *ports: int) -> None:
        for port, kind in ((port, kind) for port in ports for kind in (TCP, UDP)):
            server = self._stack.enter_context(node.open(kind))
            server.bind(("", port))
            if kind == TCP:
                server.listen()
            self._selector.register(server, selectors.EVENT_READ, f"{name}:{port}")

    def _reply(self, stopped: threading.Event) -> None:
        while not stopped.is_set():
            for key, _ in self._selector.select(0.1):
                server: Any = key.fileobj
                with suppress(OSError):
                    if server.type == UDP:
                        payload, client = server.recvfrom(100)
                        self.received.append(payload)
                        server.sendto(f"{key.data} {client[0]}".encode(), client)
                    else:
                        connection, client = server.accept()
                        with connection:
                            connection.send(f"{key.data} {client[0]}".encode())
