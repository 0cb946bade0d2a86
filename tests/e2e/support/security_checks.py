"""Port scans, SSH probes and secret checks for the security tests."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fabfile.config.model.network import LAB_RANGE, host_address
from fabfile.lab import compose
from tests.e2e.support.lab import HOSTS, Lab

ADDRESS = {node.name: node.cluster for node in compose.NODES}  # the nodes' own addresses, outside the mesh
# For scripts that are built before the lab exists: a first deploy assigns the subnets in the order of hosts.yml.
MESH_ADDRESS = {host: host_address(LAB_RANGE, subnet) for subnet, host in enumerate(HOSTS, 1)}
SSH = {node.name: node.ssh for node in compose.NODES}
OPERATOR = "198.18.7.1/32"  # the operator's address as the hosts see it
CONSUL_PORTS = (8300, 8301, 8302, 8500, 8501, 8502, 8503, 8600)
OTHER_PORTS = (21, 23, 25, 53, 111, 2019, 2375, 2376, 3306, 5432, 6379, 7946, 8080, 8088, 8443, 9100, 9999, 20000)

_SCAN = """
import socket, sys
from concurrent.futures import ThreadPoolExecutor
def is_open(pair):
    try:
        socket.create_connection(pair, 1.2).close()
        return True
    except OSError:
        return False
pairs = [(a, int(p)) for a in sys.argv[1].split(",") for p in sys.argv[2].split(",")]
with ThreadPoolExecutor(400) as pool:
    for (address, port), accepted in zip(pairs, pool.map(is_open, pairs)):
        if accepted:
            print(address, port)
"""


def scan(
    lab: Lab, origin: str, ports: tuple[int, ...], hosts: tuple[str, ...] = HOSTS, *, mesh: bool = False
) -> set[tuple[str, int]]:
    """Return the (host, port) pairs that accept a TCP connection from `origin`, at their own or their mesh address."""
    names = {lab.mesh_address(h) if mesh else ADDRESS[h]: h for h in hosts}
    command = f"python3 - {','.join(names)} {','.join(map(str, ports))}"
    lines = lab.run(origin, command, stdin=_SCAN).splitlines()
    return {(names[address], int(port)) for address, port in (line.split() for line in lines)}


@contextmanager
def routes_to_mesh_addresses(lab: Lab) -> Iterator[None]:
    """Let the spare send unencrypted packets to the hosts' mesh addresses, as any machine on their network can."""
    routes = [f"{lab.mesh_address(host)} via {ADDRESS[host]}" for host in HOSTS]
    lab.run(compose.SPARE, "ip -batch -", stdin="".join(f"route replace {route}\n" for route in routes))
    try:
        yield
    finally:
        lab.run(compose.SPARE, "ip -batch -", stdin="".join(f"route delete {route}\n" for route in routes))


def scan_from_outside(lab: Lab, ports: tuple[int, ...], hosts: tuple[str, ...] = HOSTS) -> set[tuple[str, int]]:
    """Return the (host, port) pairs that the spare can connect to, at either address. Consul has only the mesh address."""
    with routes_to_mesh_addresses(lab):
        return scan(lab, compose.SPARE, ports, hosts) | scan(lab, compose.SPARE, ports, hosts, mesh=True)


def secret_values(secrets: dict[str, Any]) -> list[str]:
    """Return the values that must never leak: keys, token secrets, and two lines of each private key."""
    pairs = [secrets["authority"], *secrets["certs"].values()]
    bodies = [line for pair in pairs for line in pair["key"].splitlines()[1:3]]
    tokens = [token["secret"] for token in secrets["tokens"].values()]
    mesh_keys = [node["private_key"] for node in secrets["mesh"].values()]
    return [value for value in (secrets["gossip"], secrets["management"], *tokens, *bodies, *mesh_keys) if value]


def assert_no_secrets_on_disk(directory: Path, secrets: dict[str, Any]) -> None:
    """Assert that no file below a local directory contains one of the cluster's keys or tokens."""
    for file in filter(Path.is_file, directory.rglob("*")):
        assert_no_secrets(file.read_text("latin-1"), secret_values(secrets), str(file))


def assert_no_secrets(text: str, values: list[str], where: str) -> None:
    """Assert that `text` contains none of the values. The failure message gives their indexes, never the values."""
    leaks = [i for i, value in enumerate(values) if value in text]
    assert not leaks, f"{where} contains {len(leaks)} of {len(values)} secret values (indexes {leaks})"


def deployed_files(lab: Lab) -> dict[str, str]:
    """Return the checksums of the deployed files and the current generation, by host."""
    command = (
        "find /etc/consul.d /etc/nexus /var/lib/nexus/current/ -type f | sort | xargs sha256sum; "
        "readlink /var/lib/nexus/current"
    )
    return {h: lab.run(h, command) for h in HOSTS}


def with_admin_from(lab: Lab, directory: Path, networks: str) -> Lab:
    """Return the lab with an inventory that allows SSH only from these networks."""
    return lab.variant(directory, "cluster: lab\n", f"cluster: lab\nadmin_from: [{networks}]\n")


def with_metrics_from(lab: Lab, directory: Path) -> Lab:
    """Return the lab with an inventory that opens the metrics port. This changes several files on every host."""
    return lab.variant(directory, "cluster: lab\n", f"cluster: lab\nmetrics_from: [{OPERATOR}]\n")


def is_ssh_reachable(host: str) -> bool:
    """Return whether a new connection receives the SSH banner."""
    try:
        with socket.create_connection((SSH[host], 22), timeout=2) as connection:
            connection.settimeout(2)
            return connection.recv(4) == b"SSH-"
    except OSError:
        return False
