"""Tests for the network faults in scripts/fault, with real nftables between two network namespaces."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.hosts.fault_host import FaultyHost, faulty_host, wait_until
from tests.support.hosts.script_host import SHELLS, ScriptResult, call

HOST, PEER, OTHER = "198.18.9.1", "198.18.9.2", "198.18.9.3"  # in the range reserved for benchmarks
_TOOLS = ("unshare", "nsenter", "ip", "nft")

# Runs in the peer's namespace. Accepts TCP on 22 and 9000, echoes UDP on 9001, and logs each datagram to a file.
_SERVER = f"""
import socket, sys, threading
def tcp(address, port):
    listener = socket.create_server((address, port))
    while True:
        listener.accept()[0].close()
for address in ("{PEER}", "{OTHER}"):
    for port in (22, 9000):
        threading.Thread(target=tcp, args=(address, port), daemon=True).start()
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("{PEER}", 9001))
with open(sys.argv[1], "a") as count:
    print("ready", file=count, flush=True)
    while True:
        data, sender = udp.recvfrom(100)
        print("got", file=count, flush=True)
        udp.sendto(data, sender)
"""
_CLIENT = """
import json, socket, sys
def tcp(address, port):
    try:
        socket.create_connection((address, port), 0.4).close()
        return True
    except OSError:
        return False
def udp(address, count):
    link = socket.socket(type=socket.SOCK_DGRAM)
    link.settimeout(float(sys.argv[4]))
    for _ in range(count):
        try:
            link.sendto(b"x", (address, 9001))
        except PermissionError:  # dropped by an output rule
            pass
    try:
        return link.recv(100) == b"x"
    except OSError:
        return False
peer, other, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
print(json.dumps({"tcp": tcp(peer, 9000), "ssh": tcp(peer, 22), "other": tcp(other, 9000), "echo": udp(peer, count)}))
"""


def namespaces_work() -> bool:
    if os.geteuid() != 0 or any(shutil.which(tool) is None for tool in _TOOLS):
        return False
    commands = "ip link add name v0 type veth peer name v1 && nft add table inet x"
    return subprocess.run(["unshare", "-n", "sh", "-c", commands], capture_output=True, check=False).returncode == 0


pytestmark = [
    pytest.mark.parametrize("shell", SHELLS),
    pytest.mark.skipif(not namespaces_work(), reason="needs root, network namespaces and nftables"),
]


@dataclass
class Net:
    """The host under test, in the network namespace of PID `inside`. `counts` logs the datagrams that reach the peer."""

    host: FaultyHost
    inside: int
    counts: Path

    def run(self, *args: object) -> ScriptResult:
        host = self.host
        return call("nsenter", "-t", self.inside, "-n", host.shell, host.script, host.root, *args, env=host.env)

    def inject(self, *args: object) -> None:
        for verb in (("arm", self.host.id, args[0], 60, *args[1:]), ("inject", self.host.id)):
            assert self.run(*verb).lines[0] in ("armed", "injected")

    def assert_probes(self, expected: dict[str, object]) -> None:
        before = self.received
        results = self.probe_peer(echo=expected["echo"])
        if expected["arrived"]:
            assert wait_until(lambda: self.received > before)
        assert {**results, "arrived": self.received - before} == expected

    def probe_peer(self, datagrams: int = 1, echo: object = True) -> dict[str, object]:
        """Probe the peer. `echo`: whether a UDP reply is expected, and therefore worth a long wait."""
        argv = ["nsenter", "-t", str(self.inside), "-n", sys.executable, "-IS", "-c", _CLIENT, PEER, OTHER]
        argv += [str(datagrams), "30" if echo else "0.4"]
        results: dict[str, object] = json.loads(subprocess.run(argv, capture_output=True, check=True, timeout=60).stdout)
        return results

    @property
    def received(self) -> int:
        return self.counts.read_text().count("got")

    def ruleset(self) -> str:
        return "\n".join(call("nsenter", "-t", self.inside, "-n", "nft", "list", "ruleset").lines)


@contextmanager
def namespace(stack: ExitStack) -> Iterator[int]:
    process = subprocess.Popen(["unshare", "-n", "sleep", "300"])
    stack.callback(lambda: (process.kill(), process.wait()))
    parent_namespace = os.readlink("/proc/self/ns/net")
    assert wait_until(lambda: os.readlink(f"/proc/{process.pid}/ns/net") != parent_namespace)
    yield process.pid


@pytest.fixture
def net(shell: str, tmp_path: Path) -> Iterator[Net]:
    with ExitStack() as stack:
        host = stack.enter_context(faulty_host(shell, tmp_path))
        inside, outside = (stack.enter_context(namespace(stack)) for _ in range(2))
        setup = (
            f"ip link add name v0 type veth peer name v1 netns {outside} && ip addr add {HOST}/24 dev v0 && "
            f"ip link set v0 up && ip link set lo up"
        )
        peer_setup = (
            f"ip addr add {PEER}/24 dev v1 && ip addr add {OTHER}/24 dev v1 && ip link set v1 up && ip link set lo up"
        )
        for pid, commands in ((inside, setup), (outside, peer_setup)):
            subprocess.run(["nsenter", "-t", str(pid), "-n", "sh", "-c", commands], check=True)
        counts = tmp_path / "counts"
        counts.touch()
        server = subprocess.Popen(["nsenter", "-t", str(outside), "-n", sys.executable, "-IS", "-c", _SERVER, str(counts)])
        stack.callback(lambda: (server.kill(), server.wait()))
        assert wait_until(lambda: "ready" in counts.read_text())
        yield Net(host, inside, counts)


HEALTHY = {"tcp": True, "ssh": True, "other": True, "echo": True, "arrived": 1}


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("args", "changes"),
    [
        (("partition", "both"), {"tcp": False, "echo": False, "arrived": 0}),
        (("partition", "in"), {"tcp": False, "echo": False, "arrived": 1}),
        (("partition", "out"), {"tcp": False, "echo": False, "arrived": 0}),
        (("partition", "udp"), {"tcp": True, "echo": False, "arrived": 0}),
        (("packet-loss", "100"), {"tcp": False, "echo": False, "arrived": 0}),
        (("lose-volume-host", "partition"), {"tcp": False, "echo": False, "arrived": 0}),
    ],
)
def test_fault_blocks_only_named_peer_and_spares_ssh(net: Net, args: tuple[str, str], changes: dict[str, object]) -> None:
    before = net.ruleset()
    net.assert_probes(HEALTHY)
    net.inject(*args, PEER)
    assert net.run("observe", net.host.id).lines == ("present",)
    net.assert_probes({**HEALTHY, **changes})
    assert f"nexus_fault_{net.host.id}" in net.ruleset()
    for _ in range(2):
        assert net.run("revert", net.host.id).lines == ("reverted",)
    assert net.run("observe", net.host.id).lines == ("absent",)
    assert net.ruleset() == before
    net.assert_probes(HEALTHY)


def test_partition_covers_a_subnet_behind_a_service_address(net: Net) -> None:
    """The client sends to PEER, which is outside the subnet until DNAT translates it."""
    chain = f"type nat hook output priority -110; ip daddr {PEER} dnat to 198.18.10.2;"
    counter = "type filter hook postrouting priority 0; ip daddr 198.18.10.2 udp dport 9001 counter;"
    setup = f"ip r add 198.18.10.0/24 via {PEER} && nft 'table ip t {{ chain a {{ {chain} }}; chain b {{ {counter} }}; }}'"
    assert call("nsenter", "-t", net.inside, "-n", "sh", "-c", setup).code == 0
    send = ("nsenter", "-t", net.inside, "-n", "bash", "-c", f"echo >/dev/udp/{PEER}/9001")
    call(*send)
    net.inject("partition", "out", "198.18.10.0/24")
    call(*send)
    assert "counter packets 1 " in net.ruleset()


def test_packet_loss_drops_requested_percentage(net: Net) -> None:
    """At 50% loss, 58 to 142 of 200 datagrams arrive (six standard deviations)."""
    net.inject("packet-loss", "50", PEER)
    net.probe_peer(200, echo=False)  # more could overflow the socket buffer and add to the loss
    assert wait_until(lambda: 58 <= net.received <= 142)


def test_partition_spares_port_of_current_ssh_connection(net: Net) -> None:
    net.host.env["SSH_CONNECTION"] = f"{PEER} 50000 {HOST} 9000"
    net.inject("partition", "both", PEER, OTHER)
    net.assert_probes({**HEALTHY, "echo": False, "arrived": 0})


def test_orphaned_table_is_listed_and_reverted(net: Net) -> None:
    net.inject("partition", "both", PEER)
    shutil.rmtree(net.host.fault_dir)
    assert f"left {net.host.id} - orphan 0" in net.run("list").lines
    assert net.run("observe", net.host.id).lines == ("present",)
    assert net.run("revert", net.host.id).lines == ("reverted",)
    assert net.run("list").lines == ()
    assert "nexus_fault" not in net.ruleset()


def test_latency_is_refused_without_netem(net: Net) -> None:
    netem = call("unshare", "-n", "tc", "qdisc", "add", "dev", "lo", "root", "netem", "delay", "1ms")
    if netem.code == 0:
        pytest.skip("this kernel has netem")
    lines = net.run("arm", net.host.id, "latency", 60, 100, PEER).lines
    assert lines == ("refused the kernel has no netem (sch_netem); packet-loss does not need it",)
    assert not net.host.fault_dir.parent.exists()


_RESOLVER = f"""
import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("{PEER}", 53))
print("ready", flush=True)
while True:
    data, sender = server.recvfrom(500)
    server.sendto(data[:2] + bytes([0x81, 0x80]) + data[4:], sender)
"""
_QUERY = f"""
import socket, sys
link = socket.socket(type=socket.SOCK_DGRAM)
link.settimeout(float(sys.argv[1]))
link.sendto(b"ab" + bytes([1, 0]) + b"a question", ("{PEER}", 53))
try:
    print(link.recv(500)[3] & 15)
except TimeoutError:
    print("timeout")
"""


@pytest.mark.parametrize(("mode", "expected"), [("drop", "timeout"), ("nxdomain", "3")])
def test_break_dns_causes_timeout_or_nxdomain_until_reverted(net: Net, mode: str, expected: str) -> None:
    """NXDOMAIN is response code 3. Other traffic is unaffected."""
    outside = int(subprocess.run(["pgrep", "-f", str(net.counts)], capture_output=True, text=True).stdout.split()[0])
    argv = ["nsenter", "-t", str(outside), "-n", sys.executable, "-IS", "-c", _RESOLVER]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        server.stdout.readline()

        def query(timeout: float = 25) -> str:
            return call("nsenter", "-t", net.inside, "-n", sys.executable, "-IS", "-c", _QUERY, timeout).lines[0]

        assert query() == "0"
        net.inject("break-dns", mode)
        assert query(0.5 if mode == "drop" else 25) == expected
        net.assert_probes(HEALTHY)
        assert net.run("revert", net.host.id).lines == ("reverted",)
        assert query() == "0"
        server.kill()


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("target", "changes"),
    [
        (f"{PEER}:9000", {"tcp": False}),
        ("9000", {"tcp": False, "other": False}),
        ("9001", {"echo": False}),
        (PEER, {"tcp": False, "echo": False}),
    ],
)
def test_lose_dependency_drops_responses_by_port_or_address(net: Net, target: str, changes: dict[str, object]) -> None:
    """Requests still arrive, and SSH is unaffected."""
    before = net.ruleset()
    net.inject("lose-dependency", target, "drop")
    assert net.run("observe", net.host.id).lines == ("present",)
    net.assert_probes({**HEALTHY, **changes})
    for _ in range(2):
        assert net.run("revert", net.host.id).lines == ("reverted",)
    assert net.ruleset() == before


def test_slow_dependency_is_rate_limited_but_reachable(net: Net) -> None:
    net.inject("lose-dependency", PEER, "slow")
    assert net.probe_peer(echo=False)["tcp"]
    assert "limit rate over 8/second" in net.ruleset()


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("22", "port 22 is used by SSH"),
        ("8500", "port 8500 is used by the cluster"),
        ("127.0.0.1", "is this host itself"),
        ("no-such-name.invalid", "cannot resolve no-such-name.invalid"),
        ("70000", "port must be an integer from 1 to 65535"),
    ],
)
def test_lose_dependency_refuses_protected_or_invalid_target(net: Net, target: str, reason: str) -> None:
    [line] = net.run("arm", net.host.id, "lose-dependency", 60, target, "drop").lines
    assert line.startswith("refused ")
    assert reason in line
    assert not net.host.fault_dir.exists()
