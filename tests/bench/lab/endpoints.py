"""Simulate a large fleet with one node: many endpoint addresses, their inventory, and forwarding to the node."""

from __future__ import annotations

import resource
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from fabfile.common.errors import InputError, NexusError
from fabfile.lab import engine, keys
from fabfile.lab.compose import NODES, container_name
from fabfile.lab.nodes import STATE_DIRECTORY
from tests.bench.harness.targets import Target
from tests.bench.lab.forwarder import MAX_ADDRESSES, address

PORT = 2222  # unprivileged
CLUSTER = "bench-scale"
NETWORK_RANGE = "10.72.0.0/13"  # the default range holds only 239 hosts
MAX_ROUND_TRIP_MS = 1000
_FORWARDER, _SSH_SERVER = (Path(__file__).with_name(name) for name in ("forwarder.py", "ssh_server.py"))


def parse_counts(text: str) -> tuple[int, ...]:
    """Parse `1,10,50,100` into sorted numbers. Raises InputError for items that are not from 1 to 1000."""
    return _parse_numbers(text, "--counts", 1, MAX_ADDRESSES, "--counts 1,10,50")


def parse_delays(text: str) -> tuple[int, ...]:
    """Parse `0,20,100` into sorted round-trip times in ms. Raises InputError for items that are not from 0 to 1000."""
    return _parse_numbers(text, "--delays", 0, MAX_ROUND_TRIP_MS, "--delays 0,20,100")


def _parse_numbers(text: str, option: str, minimum: int, maximum: int, example: str) -> tuple[int, ...]:
    items = [item.strip() for item in text.split(",")]
    invalid = [item for item in items if not (item.isdecimal() and minimum <= int(item) <= maximum)]
    if invalid:
        raise InputError([f"{option}: {item!r} is not a number from {minimum} to {maximum}" for item in invalid], example)
    return tuple(sorted({int(item) for item in items}))


def inventory(count: int, key: Path, known_hosts: Path) -> str:
    """Return a hosts.yml with one manager, which is the real node, and `count` - 1 workers with fake addresses."""
    hosts: dict[str, Any] = {"e1": {"ssh": address(1), "roles": ["manager"]}}
    for number in range(2, count + 1):
        # from the range reserved for tests (RFC 2544); nothing connects to it
        cluster_address = address(number).replace("127.0.", "198.19.", 1)
        hosts[f"e{number}"] = {"ssh": address(number), "roles": ["worker"], "address": cluster_address}
    defaults = {
        "user": "root",
        "key": str(key),
        "known_hosts": str(known_hosts),
        "ssh_config": "none",
        "port": PORT,
    }
    # The firewall is disabled because pyinfra deploys nothing comparable.
    document = {"cluster": CLUSTER, "firewall": False, "network_range": NETWORK_RANGE, "defaults": defaults, "hosts": hosts}
    return yaml.safe_dump(document, sort_keys=False)


def known_hosts(count: int, node: str, key: str, server_key: str) -> str:
    """Return known_hosts lines: `key` for the node and the first endpoint, and `server_key` for the other endpoints.

    Both keys have the form `TYPE BASE64`.
    """
    first = "".join(f"{name} {' '.join(key.split()[:2])}\n" for name in (node, f"[{address(1)}]:{PORT}"))
    return first + "".join(f"[{address(n)}]:{PORT} {server_key}\n" for n in range(2, count + 1))


def spare_node(known: Path) -> Target:
    """Return the lab's spare node, and write its host key to `known`. Raises NexusError if the lab is not running."""
    node = next(node for node in NODES if node.name == "spare")
    docker = engine.find_engine(STATE_DIRECTORY)
    if docker is None:
        raise NexusError("the lab is not running", "start it: inv lab.up")
    key = docker.run("exec", container_name(node.name), "cat", "/etc/ssh/ssh_host_ed25519_key.pub")
    known.write_text(known_hosts(1, node.ssh, key, ""))
    return Target("e1", node.ssh, 22, "root", keys.key_file(STATE_DIRECTORY), known, known.parent / "files" / "e1")


@dataclass(frozen=True, slots=True)
class CachingServer:
    """The caching SSH server's port on 127.0.0.1, and its host key as `TYPE BASE64`."""

    port: int
    key: str


@contextmanager
def caching_server(node: Target, python: Path, log: Path) -> Iterator[CachingServer]:
    """Run ssh_server.py for `node`, with a `python` that has asyncssh. Raises NexusError if the node is unreachable."""
    argv = [str(python), str(_SSH_SERVER), node.ssh, str(node.port), node.user, str(node.key), str(node.known_hosts)]
    with _run_helper(argv, log, "the caching SSH server failed to start", f"read {log}") as line:
        _, port, *key = line.split()
        yield CachingServer(int(port), " ".join(key))


def endpoints(node: Target, count: int) -> Sequence[Target]:
    """Return one target per address. All use the first one's files, because they are the same machine."""
    return [
        Target(f"e{n}", address(n), PORT, node.user, node.key, node.known_hosts, node.files) for n in range(1, count + 1)
    ]


@contextmanager
def forwarding(node: Target, server: CachingServer, count: int, ms: int, log: Path) -> Iterator[None]:
    """Forward the first endpoint to the node and the others to the caching server, adding a round trip of `ms`.

    Raises:
        NexusError: The forwarder cannot listen on an address.
    """
    node.known_hosts.write_text(known_hosts(count, node.ssh, _host_key(node), server.key))
    destinations = [node.ssh, str(node.port), "127.0.0.1", str(server.port)]
    argv = [sys.executable, "-SE", str(_FORWARDER), str(PORT), str(count), str(ms), *destinations]
    with _run_helper(argv, log, "cannot listen on the endpoints", f"ss -ltnp | grep :{PORT}"):
        yield


def _host_key(node: Target) -> str:
    """Return the node's host key from its known_hosts file."""
    return node.known_hosts.read_text().splitlines()[0].partition(" ")[2]


@contextmanager
def _run_helper(argv: Sequence[str], log: Path, problem: str, hint: str) -> Iterator[str]:
    """Run a program that prints `ready …` and exits when its stdin closes. Yield that line."""
    with log.open("wb") as err:
        process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=err, preexec_fn=_raise_file_limit
        )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        line = process.stdout.readline().decode()
        if not line.startswith("ready"):
            lines = log.read_text(errors="replace").strip().splitlines() or ["no message"]
            raise NexusError(f"{problem}: {lines[-1]}", hint)
        yield line
    finally:
        process.stdin.close()
        try:
            process.wait(5)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _raise_file_limit() -> None:
    """Raise the open file limit: each endpoint needs two connected sockets and a listening one."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
