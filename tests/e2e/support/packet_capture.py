"""Capture the IPv4 packets that are sent to or through a lab container, which has no tcpdump."""

from __future__ import annotations

import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e.support.namespaces import exec_argv

# Prints the packets in hexadecimal once stdin is closed and the socket is drained. PACKET_HOST excludes broadcasts and
# the frames that a bridge floods.
_PROGRAM = """
import select, socket, sys
ETH_P_IP = 0x0800
capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP))
capture.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
print("ready", flush=True)
packets = []
while capture in select.select([capture, sys.stdin], [], [])[0]:
    packet, address = capture.recvfrom(1 << 17)
    if address[2] == socket.PACKET_HOST:
        packets.append(packet.hex())
print(*packets)
"""


@contextmanager
def capture_packets(host: str) -> Iterator[list[bytes]]:
    """Capture on all interfaces of the container. Yields a list that is filled with the packets when the block ends."""
    packets: list[bytes] = []
    argv = [*exec_argv(host), "python3", "-c", _PROGRAM]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        yield packets
        output, _ = process.communicate(timeout=30)
    assert process.returncode == 0
    packets.extend(bytes.fromhex(word) for word in output.split())


def source_address(packet: bytes) -> str:
    return socket.inet_ntoa(packet[12:16])


def udp_ports(packet: bytes) -> tuple[int, ...]:
    """Return the source and destination port of a UDP packet, or nothing for another protocol."""
    header_length = (packet[0] & 0x0F) * 4
    return struct.unpack_from("!HH", packet, header_length) if packet[9] == socket.IPPROTO_UDP else ()
