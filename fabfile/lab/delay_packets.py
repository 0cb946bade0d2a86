"""Delay and drop the packets that the three-cloud lab's router forwards. A standalone program that runs in the router.

Usage: delay_packets.py LOSS SOURCE:DESTINATIONS:MILLISECONDS...

LOSS is the fraction of packets to drop. Each other argument is one direction of a link, with its one-way delay.

Some kernels lack netem, so this uses netfilter queues. The packets stay in the kernel: this program receives only their
IDs, and accepts each one when its delay has passed.
"""

from __future__ import annotations

import heapq
import os
import random
import select
import socket
import struct
import subprocess
import sys
import time

# From linux/netlink.h, linux/netfilter.h and linux/netfilter/nfnetlink_queue.h.
_NETLINK_NETFILTER, _SOL_NETLINK, _NETLINK_NO_ENOBUFS, _SO_RCVBUFFORCE = 12, 270, 5, 33
_AF_NETLINK = 16  # the socket module defines it only on Linux
_REQUEST, _ACK = 1, 4
_MSG_PACKET, _MSG_VERDICT, _MSG_CONFIG = 0x300, 0x301, 0x302
_CFG_CMD, _CFG_PARAMS, _CFG_QUEUE_MAXLEN, _VERDICT_HDR = 1, 2, 3, 2
_CMD_BIND, _COPY_META = 1, 1
_DROP, _ACCEPT = 0, 1

_QUEUE_PACKETS = 16384
_BUFFER_BYTES = 16 << 20


def _message(kind: int, queue: int, attribute: int, value: bytes, flags: int = _REQUEST) -> bytes:
    """Encode a netlink message with one attribute. The length of `value` must be a multiple of 4."""
    body = struct.pack("!xxH", queue) + struct.pack("=HH", 4 + len(value), attribute) + value
    return struct.pack("=IHH8x", 16 + len(body), kind, flags) + body


def _open_queues(count: int) -> socket.socket:
    """Return a socket that receives the packets of queues 0 to `count` - 1. Raises OSError if the kernel refuses."""
    kernel = socket.socket(_AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
    kernel.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    kernel.setsockopt(_SOL_NETLINK, _NETLINK_NO_ENOBUFS, 1)  # an overloaded router drops packets and continues
    settings = {
        _CFG_CMD: struct.pack("!B3x", _CMD_BIND),
        _CFG_PARAMS: struct.pack("!4xB3x", _COPY_META),
        _CFG_QUEUE_MAXLEN: struct.pack("!I", _QUEUE_PACKETS),
    }
    for queue in range(count):
        for attribute, value in settings.items():
            kernel.send(_message(_MSG_CONFIG, queue, attribute, value, _REQUEST | _ACK))
            if error := -struct.unpack_from("=i", kernel.recv(4096), 16)[0]:
                raise OSError(error, f"cannot open a netfilter queue (module nfnetlink_queue): {os.strerror(error)}")
    return kernel


def _forward(kernel: socket.socket, delays: list[float], loss: float) -> None:
    """Release each packet after its queue's delay in seconds. Never returns."""
    held: list[tuple[float, int, int]] = []  # a heap of (release time, queue, packet ID)
    while True:
        timeout = max(0.0, held[0][0] - time.monotonic()) if held else None
        if select.select([kernel], [], [], timeout)[0]:
            message = kernel.recv(4096)
            if struct.unpack_from("=H", message, 4)[0] == _MSG_PACKET:
                queue, packet = struct.unpack_from("!H4xI", message, 18)  # the first attribute starts with the ID
                heapq.heappush(held, (time.monotonic() + delays[queue], queue, packet))
        while held and held[0][0] <= time.monotonic():
            _, queue, packet = heapq.heappop(held)
            verdict = _DROP if random.random() < loss else _ACCEPT  # noqa: S311 - not for security
            kernel.send(_message(_MSG_VERDICT, queue, _VERDICT_HDR, struct.pack("!II", verdict, packet)))


def main(loss: str, *links: str) -> None:
    kernel, delays = _open_queues(len(links)), []
    for queue, link in enumerate(links):
        source, destinations, milliseconds = link.split(":")
        delays.append(float(milliseconds) / 1000)
        # The raw table precedes connection tracking, where held packets of one new connection would conflict.
        rule = f"-t raw -A PREROUTING -s {source} -d {destinations} -j NFQUEUE --queue-num {queue}"
        subprocess.run(["iptables", *rule.split()], check=True)
    _forward(kernel, delays, float(loss))


if __name__ == "__main__":
    main(*sys.argv[1:])
