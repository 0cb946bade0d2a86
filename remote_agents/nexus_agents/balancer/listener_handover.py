"""Reload Caddy without losing newly accepted connections.

Since Go 1.25, an HTTP/1 server that is shutting down closes a connection instead of answering its first request
(golang/go#75591). A reload shuts the old server down at once, so it loses every connection that is still in its TLS
handshake. Two measures together prevent that:

1. The old server keeps running for `SHUTDOWN_DELAY` after the new one has started.
2. During that time the kernel gives all new connections to the new server.
"""

from __future__ import annotations

import hashlib
import socket
import struct
from array import array

from .caddy.config import encode
from .caddy.proxy import Json

SHUTDOWN_DELAY = 0.5  # seconds for an accepted connection to send its request

# From the Linux headers. Python's socket module does not define them.
_IP_MINTTL = 21
_IPV6_MINHOPCOUNT = 73
_SO_ATTACH_REUSEPORT_CBPF = 51
_BPF_RETURN_CONSTANT = 0x06


def with_shutdown_delay(config: Json) -> Json:
    """Return `config`, changed so that it keeps running for `SHUTDOWN_DELAY` when the next configuration replaces it.

    Caddy applies `shutdown_delay` and sets `{http.shutting_down}` only if a server loses a listener. Each configuration
    therefore also listens on a loopback address of its own. A Unix socket would leave a file behind at every reload.
    """
    second, third, fourth = hashlib.sha256(encode(config)).digest()[:3]
    address = f"127.{1 + second % 254}.{third}.{fourth}"
    http = config["apps"]["http"]
    servers = {
        scheme: {**server, "listen": [*server["listen"], f"{address}:{http[scheme + '_port']}"]}
        for scheme, server in http["servers"].items()
        if f"{scheme}_port" in http
    }
    delayed = {**http, "shutdown_delay": f"{SHUTDOWN_DELAY}s", "servers": {**http["servers"], **servers}}
    return {**config, "apps": {**config["apps"], "http": delayed}}


def prefer_next_listener(address: str, port: int) -> None:
    """Make the kernel give new connections to the next socket that Caddy opens on this port, as soon as it exists.

    Caddy's old and new sockets form one SO_REUSEPORT group, over which the kernel normally spreads connections. Any
    member can attach a program that selects a socket by its index instead, so this function joins the group briefly.
    While there is no socket with that index, the kernel ignores the program.

    Args:
        address: The IP address that Caddy listens on, or "" for all addresses.
        port: The TCP port.

    Raises:
        OSError: The process runs as a different user than Caddy, or is not allowed to bind the port.
    """
    select_second = array("B", struct.pack("HBBI", _BPF_RETURN_CONSTANT, 0, 0, 1))  # struct sock_filter
    program = struct.pack("HP", 1, select_second.buffer_info()[0])  # struct sock_fprog
    # The group requires the same address family. Go listens on IPv6 and IPv4 with one socket where it can.
    ipv6 = ":" in address or (not address and socket.has_dualstack_ipv6())
    with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET) as member:
        member.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        member.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        # Ignore packets from clients, whose TTL is lower: a dropped SYN is sent again, but a queued connection would be
        # reset. A socket filter would need CAP_NET_ADMIN on recent kernels.
        member.setsockopt(socket.IPPROTO_IP, _IP_MINTTL, 255)
        if ipv6:
            member.setsockopt(socket.IPPROTO_IPV6, _IPV6_MINHOPCOUNT, 255)
            member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        member.bind((address, port))
        member.listen()
        member.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, program)
