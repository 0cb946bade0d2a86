"""Inspect this host's part of the cluster network: the router's tables, the DNS server and the instances' sockets."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import socket
import struct
import subprocess
from pathlib import Path

TABLES = ("inet nexus-router", "bridge nexus-router")
TIMEOUT = 1.0  # seconds for one DNS query
ATTEMPTS = 8  # a busy host can delay its DNS server for several seconds
TCP_LISTEN = "0A"  # the state in /proc/net/tcp


def missing_tables() -> list[str]:
    """Return the router's tables that are absent or flushed. Each has rules that drop forged packets."""
    env = {"PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"}
    return [
        table
        for table in TABLES
        if b" drop"
        not in subprocess.run(["nft", "list", "table", *table.split()], env=env, capture_output=True, check=False).stdout
    ]


def resolve(server: tuple[str, int], name: str) -> str:
    """Return the name's address, or "" if it has none. Raises OSError if the server does not respond."""
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    query = os.urandom(2) + struct.pack("!5H", 0x0100, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.settimeout(TIMEOUT)
        channel.connect(server)
        for _ in range(ATTEMPTS):
            channel.send(query)
            with contextlib.suppress(socket.timeout):
                reply = channel.recv(512)
                # The first answer follows the question, and has 12 bytes before its data.
                address = reply[len(query) + 12 : len(query) + 16]
                return socket.inet_ntoa(address) if any(reply[6:8]) and len(address) == 4 else ""
    raise OSError(f"timed out after {ATTEMPTS * TIMEOUT:.0f} s")


def resolver_of(app: str, default: str) -> str:
    """Return the address of an application's own DNS server, or `default` if it has none."""
    with contextlib.suppress(OSError):
        return Path("/run/nexus-router/apps", app, "resolvers").read_text().split()[0]
    return default


def listeners(addresses: list[str]) -> dict[str, dict[str, list[int]]]:
    """Return the listening TCP ports in the network namespace of each address. One without a process is omitted."""
    seen, found = set(), {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            namespace = os.readlink(process / "ns/net")
            if namespace not in seen:
                local = re.findall(r"(\S+)\n\s+/32 host LOCAL", (process / "net/fib_trie").read_text())
                for address in set(local).intersection(addresses):
                    found[address] = listening_ports(process)
                seen.add(namespace)
    return found


def listening_ports(process: Path) -> dict[str, list[int]]:
    ports: dict[str, list[int]] = {"loopback": [], "reachable": []}
    for table in process.glob("net/tcp*"):
        for fields in map(str.split, table.read_text().splitlines()[1:]):
            if fields[3] == TCP_LISTEN:
                words, port = fields[1].split(":")
                address = ipaddress.ip_address(b"".join(struct.pack("=I", int(w, 16)) for w in re.findall(".{8}", words)))
                is_loopback = (getattr(address, "ipv4_mapped", None) or address).is_loopback
                ports["loopback" if is_loopback else "reachable"].append(int(port, 16))
    return ports


def main(resolver: str, apps: dict[str, str], addresses: list[str]) -> dict[str, object]:
    """Return the `RoutingProbe` for the `RoutingTargets`."""
    result: dict[str, object] = {"missing_tables": missing_tables(), "listeners": listeners(addresses)}
    try:
        result["answers"] = {name: resolve((resolver_of(app, resolver), 53), name) for name, app in apps.items()}
    except OSError as error:
        result["dns_error"] = error.strerror or str(error)
    return result
