"""A bidirectional stream with trailers, as gRPC uses, through a real Caddy to an h2c instance."""

from __future__ import annotations

import socket
import ssl
import struct

import pytest

from nexus_agents.protocol.routes import Scheme
from tests.support.caddy.config_reader import route
from tests.support.caddy.server import Balancer
from tests.support.local_servers import TIMEOUT

# RFC 9113
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS = 0, 1, 4
END_STREAM, END_HEADERS = 1, 4


def send(peer: socket.socket, kind: int, payload: bytes = b"", flags: int = 0, stream: int = 1) -> None:
    peer.sendall(
        len(payload).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, 0 if kind == SETTINGS else stream) + payload
    )


def send_headers(peer: socket.socket, headers: dict[str, str], flags: int = 0, stream: int = 1) -> None:
    literals = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items())
    send(peer, HEADERS, literals.encode(), END_HEADERS | flags, stream)


def read(peer: socket.socket, size: int) -> bytes:
    data = b"".join(peer.recv(1) for _ in range(size))
    assert len(data) == size, "the connection was closed"
    return data


def receive(peer: socket.socket, kind: int) -> tuple[bytes, int, int]:
    """Return the payload, flags and stream of the next frame of this kind."""
    while True:
        head = read(peer, 9)
        payload = read(peer, int.from_bytes(head[:3], "big"))
        if head[3] == kind:
            return payload, head[4], head[8]


def assert_stream_is_relayed(balancer: Balancer, listener: socket.socket, domain: str, method: str) -> None:
    """Act as the client and as the instance, which listens on `listener`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    listener.settimeout(TIMEOUT)
    plain = socket.create_connection((balancer.bind, balancer.https), TIMEOUT)
    with context.wrap_socket(plain, server_hostname=domain) as client:
        client.sendall(PREFACE)
        send(client, SETTINGS)
        request = {":method": method, ":scheme": "https", ":authority": domain, ":path": "/", "te": "trailers"}
        send_headers(client, request, END_STREAM if method == "GET" else 0)
        with listener.accept()[0] as instance:
            instance.settimeout(TIMEOUT)
            assert read(instance, len(PREFACE)) == PREFACE
            send(instance, SETTINGS)
            *_, stream = receive(instance, HEADERS)
            send_headers(instance, {":status": "200", "content-type": "application/grpc"}, stream=stream)
            for message in (b"one", b"two"):
                for sender, receiver in [(instance, client), *([(client, instance)] if method == "POST" else [])]:
                    send(sender, DATA, message, stream=stream if sender is instance else 1)
                    assert receive(receiver, DATA)[0] == message
            if method == "POST":
                send(client, DATA, flags=END_STREAM)
            send_headers(instance, {"grpc-status": "0"}, END_STREAM, stream)
            assert receive(client, HEADERS)[1] & END_STREAM
            while balancer.publisher._settings["hold"] and instance.recv(4096):  # 2.6.2 leaves it open
                pass


@pytest.mark.parametrize("method", ["POST", "GET"])
def test_stream_is_relayed_and_its_connection_is_closed(balancer: Balancer, method: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        balancer.publish([route(scheme=Scheme.H2C)], listener.getsockname())
        assert_stream_is_relayed(balancer, listener, "web.test", method)
