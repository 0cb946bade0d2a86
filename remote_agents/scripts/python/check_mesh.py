"""Test this host's links to its mesh peers, and return a `LinkTest` for each. Nothing is written to the host."""

from __future__ import annotations

import errno
import fcntl
import os
import select
import socket
import struct
import time

INTERVAL = 0.2  # seconds between the pings to a peer that has not replied
CONNECT_TIMEOUT = 4.0  # seconds; allows two lost SYN packets
SAMPLING_TIME = 3.0  # seconds for which a slow link is measured again
GOSSIP_PORT = 8301
SESSION_LIFETIME = 180  # seconds; WireGuard's Reject-After-Time
HEADERS = 28  # bytes of IPv4 and ICMP headers
SMALL = 8  # bytes of payload: only the timestamp
ECHO_REQUEST, ECHO_REPLY = 8, 0


def echo_request(identifier: int, size: int) -> bytes:
    body = struct.pack("!HHd", identifier, 0, time.monotonic()).ljust(4 + size + size % 2, b"\0")
    total = (ECHO_REQUEST << 8) + sum(struct.unpack(f"!{len(body) // 2}H", body))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack("!BBH", ECHO_REQUEST, 0, ~total & 0xFFFF) + body[: 4 + size]


def ping(addresses: list[str], mtu: int, timeout: float) -> tuple[set[str], dict[str, float]]:
    """Return the peers that answered any ping, and the round-trip time of those that answered a full-size one."""
    identifier, deadline = os.getpid() & 0xFFFF, time.monotonic() + timeout
    answered: set[str] = set()
    round_trips: dict[str, float] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as icmp:
        while (pending := set(addresses) - round_trips.keys()) and time.monotonic() < deadline:
            for address in pending:
                try:
                    for size in (SMALL, mtu - HEADERS):
                        icmp.sendto(echo_request(identifier, size), (address, 0))
                except OSError:  # there is no such peer, or it has no endpoint
                    continue
            until = time.monotonic() + INTERVAL
            while pending and select.select([icmp], [], [], max(until - time.monotonic(), 0))[0]:
                packet, (address, _) = icmp.recvfrom(65535)
                if address not in pending or len(packet) < HEADERS + SMALL:
                    continue
                kind, _, _, echoed, _, sent_at = struct.unpack_from("!BBHHHd", packet, 20)
                if (kind, echoed) == (ECHO_REPLY, identifier):
                    answered.add(address)
                    if len(packet) == mtu:
                        round_trips[address] = time.monotonic() - sent_at
                        pending.discard(address)
    return answered, round_trips


def resample(round_trips: dict[str, float], mtu: int, near: float) -> dict[str, float]:
    """Return the shortest of several samples for each round trip above `near`. A handshake or a busy host delays some."""
    shortest, deadline = dict(round_trips), time.monotonic() + SAMPLING_TIME
    while (slow := [address for address in shortest if shortest[address] > near]) and time.monotonic() < deadline:
        for address, seconds in ping(slow, mtu, 1.0)[1].items():
            shortest[address] = min(shortest[address], seconds)
    return shortest


def find_filtered(addresses: list[str]) -> set[str]:
    """Return the peers whose firewall blocks Consul's port. A refused connection only means that Consul is not running."""
    poller, pending, filtered = select.poll(), {}, set()
    for address in addresses:
        connection = socket.socket()
        connection.setblocking(False)
        connection.connect_ex((address, GOSSIP_PORT))
        poller.register(connection, select.POLLOUT)
        pending[connection.fileno()] = connection, address
    deadline = time.monotonic() + CONNECT_TIMEOUT
    while pending and (events := poller.poll(max(deadline - time.monotonic(), 0) * 1000)):
        for descriptor, _ in events:
            poller.unregister(descriptor)
            connection, address = pending.pop(descriptor)
            if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) not in (0, errno.ECONNREFUSED):
                filtered.add(address)
            connection.close()
    return filtered | {address for _, address in pending.values()}


def read_sessions(device: str) -> dict[str, tuple[str, bool]]:
    """Return each peer's endpoint and whether it has a current handshake, by the first three numbers of its subnet."""
    with os.popen(f"wg show {device} dump 2>/dev/null") as output:  # noqa: S605  importing subprocess takes longer
        rows = [line.split("\t") for line in output][1:]
    return {
        row[3].rpartition(".")[0]: (row[2].replace("(none)", ""), time.time() - int(row[4]) < SESSION_LIFETIME)
        for row in rows
    }


def main(device: str, addresses: list[str], timeout: float, near: float) -> list[dict[str, object]]:
    try:
        with socket.socket() as probe:
            reply = fcntl.ioctl(probe, 0x8921, struct.pack("16s24x", device.encode()))  # SIOCGIFMTU
        mtu = struct.unpack_from("i", reply, 16)[0]
    except OSError:
        return [{"state": "no-interface"} for _ in addresses]
    answered, round_trips = ping(addresses, mtu, timeout)
    round_trips = resample(round_trips, mtu, near)
    filtered, sessions = find_filtered(list(round_trips)), read_sessions(device)
    results: list[dict[str, object]] = []
    for address in addresses:
        endpoint, has_handshake = sessions.get(address.rpartition(".")[0], ("", False))
        if address in round_trips:
            state = "filtered" if address in filtered else "up"
        else:
            state = "large-packets-lost" if address in answered else "no-reply" if has_handshake else "no-handshake"
        results.append({"state": state, "endpoint": endpoint, "round_trip": round_trips.get(address)})
    return results
