"""Send one GET request over HTTP/2 without TLS, and read only its status (RFC 9113 and RFC 7541)."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_HEADERS, _RST_STREAM, _SETTINGS, _GOAWAY = 1, 3, 4, 7  # frame types
_END_STREAM, _ACK, _END_HEADERS, _PADDED, _PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20  # flags
_MAX_FRAME_SIZE = 1 << 14  # bytes; the protocol's default
_MAX_FRAMES = 100  # before the response
_INDEXED_STATUS = dict(enumerate((200, 204, 206, 304, 400, 404, 500), 0x88))  # from the static table
_HUFFMAN_DIGITS = {f"{digit:05b}" if digit < 3 else f"{digit + 22:06b}": str(digit) for digit in range(10)}
_TABLE_SIZE_UPDATES = re.compile(rb"\A(?:[\x20-\x3e]|\x3f[\x80-\xff]*[\x00-\x7f])*")


def get_status(headers: Mapping[str, str], send: Callable[[bytes], object], receive: Callable[[int], bytes]) -> int:
    """Return the final status code. `send` and `receive` behave like a socket's `sendall` and `recv`.

    Raises:
        OSError: The server closed the connection or the stream.
        ValueError: The response is not valid HTTP/2.
    """
    block = b"".join(b"\0" + _string(name) + _string(value) for name, value in headers.items())
    send(_PREFACE + _frame(_SETTINGS, 0, 0) + _frame(_HEADERS, _END_STREAM | _END_HEADERS, 1, block))
    for _ in range(_MAX_FRAMES):
        header = _read(receive, 9)
        size, kind, flags = int.from_bytes(header[:3], "big"), header[3], header[4]
        if size > _MAX_FRAME_SIZE:
            break
        payload = _read(receive, size)
        if kind == _SETTINGS and not flags & _ACK:
            send(_frame(_SETTINGS, _ACK, 0))
        elif kind == _RST_STREAM or (kind == _GOAWAY and any(payload[4:8])):
            raise OSError("the server rejected the request")
        elif kind == _HEADERS:
            pad_length_size = 1 if flags & _PADDED else 0
            priority_size = 5 if flags & _PRIORITY else 0
            status = parse_status(payload[pad_length_size + priority_size :])
            if status >= 200:
                return status
    raise ValueError("no response")


def parse_status(block: bytes) -> int:
    """Return the status, which is the first field of a header block. Raises ValueError."""
    first, *rest = _TABLE_SIZE_UPDATES.sub(b"", block)
    if first in _INDEXED_STATUS:
        return _INDEXED_STATUS[first]
    if first in (0x00, 0x10, 0x40):  # the name is a literal too
        size, *rest = rest
        rest = rest[size & 0x7F :]
    size, *rest = rest
    value = bytes(rest[: size & 0x7F])
    if not size & 0x80:
        return int(value)
    codes = re.findall("|".join(_HUFFMAN_DIGITS), "".join(f"{byte:08b}" for byte in value))
    return int("".join(_HUFFMAN_DIGITS[code] for code in codes))


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


def _string(text: str) -> bytes:
    """Encode a string without compression. Its length has a 7-bit prefix, followed by groups of 7 bits."""
    data = text.encode()
    if len(data) < 0x7F:
        return bytes((len(data),)) + data
    prefix, rest = [0x7F], len(data) - 0x7F
    while rest > 0x7F:
        prefix.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes((*prefix, rest)) + data


def _read(receive: Callable[[int], bytes], size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (chunk := receive(size - len(data))):
            raise OSError("connection closed without a complete response")
        data += chunk
    return data
