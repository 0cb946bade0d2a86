"""Delete a record from the build history of this host's Docker, together with the output of its steps.

usage: python3 - SOCKET RECORD

This is `docker buildx history rm` for a buildx older than 0.21. Docker offers it only as a gRPC call, so the program
speaks the part of HTTP/2 that one small request needs. It ends once Docker has answered, whatever the answer is.
"""

from __future__ import annotations

import socket
import sys

TIMEOUT = 60.0  # seconds without an answer; Docker collects its garbage first
UPGRADE = b"POST /grpc HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: h2c\r\nContent-Length: 0\r\n\r\n"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS = 0, 1, 3, 4  # frame types
END_STREAM, END_HEADERS = 1, 4  # flags
REQUEST_HEADERS = (
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":authority", b"docker"),
    (b":path", b"/moby.buildkit.v1.Control/UpdateBuildHistory"),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
)


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def with_length(text: bytes) -> bytes:
    """Encode a string of under 127 bytes, which HPACK and Protocol Buffers do in the same way."""
    return bytes((len(text),)) + text


def encode_request(record: str) -> bytes:
    headers = b"".join(b"\0" + with_length(name) + with_length(value) for name, value in REQUEST_HEADERS)
    message = b"\x0a" + with_length(record.encode()) + b"\x18\x01"  # Ref (field 1), and Delete (field 3)
    body = b"\0" + len(message).to_bytes(4, "big") + message
    return PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, END_HEADERS, 1, headers) + frame(DATA, END_STREAM, 1, body)


def main(path: str, record: str) -> None:
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as reader:
        connection.settimeout(TIMEOUT)
        connection.connect(path)
        connection.sendall(UPGRADE)
        if b" 101 " not in reader.readline():
            sys.exit("Docker does not offer gRPC")
        while reader.readline().strip():
            pass
        connection.sendall(encode_request(record))
        # Closing the connection earlier would cancel the call.
        while header := reader.read(9):
            reader.read(int.from_bytes(header[:3], "big"))
            if header[3] == RESET or (header[3] in (DATA, HEADERS) and header[4] & END_STREAM):
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
