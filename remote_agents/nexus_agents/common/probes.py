"""Probe an instance over TCP, HTTP or HTTPS.

An instance is not trusted, so one deadline covers the whole probe, and the size of a response is limited. `http.client`
applies its timeout to each read, which a slow response can extend indefinitely.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import re
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from urllib.parse import quote, urljoin, urlsplit

from ..protocol.codec import StrEnum
from . import h2c
from .runtime import now

MAX_REQUESTS = 10  # per probe, including redirects; Consul has the same limit
MAX_HEADER_SIZE = 1 << 16  # bytes
MAX_BODY_SIZE = 1 << 20  # bytes that are read and discarded
_BODY_TIMEOUT = 2.0  # seconds; a page can be an endless stream
_CHUNK_SIZE = 1 << 14
_REDIRECTS = (301, 302, 303, 307, 308)
# The headers of Consul's own checks, which log filters commonly recognize.
_HEADERS = "User-Agent: Consul Health Check\r\nAccept: text/plain, text/*, */*\r\nConnection: close\r\n"
_VISITOR_HEADERS = "User-Agent: nexus-ops\r\nAccept: */*\r\nVia: 1.1 Caddy\r\nConnection: close\r\n"
_STATUS_LINE = re.compile(r"HTTP/\d\.\d +(\d{3})\b *([ -~]{0,200})")
_END_OF_HEADER = re.compile(rb"\n\r?\n")
_LOCAL_ERRORS = frozenset(
    (errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL, errno.EPERM, errno.EMFILE, errno.ENFILE, errno.ENOBUFS)
)
_open_probes: list[tuple[str, int]] = []  # the local address and port of each connected probe


class Reach(StrEnum):
    """How far a probe got."""

    INSTANCE = "instance"  # the connection was accepted or refused
    NO_REPLY = "no-reply"
    NOT_SENT = "not-sent"  # because of an error on this host


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check run. `output` is one line that explains a failure."""

    passed: bool
    output: str = ""
    reach: Reach = Reach.INSTANCE
    timed_out: bool = False
    status: int = field(default=0, compare=False)  # of the last HTTP response
    remark: str = field(default="", compare=False)  # if it passed: the reason phrase, or the last line of output
    is_leader: bool = field(default=False, compare=False)  # if it passed: the response has `Nexus-Role: leader`


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """What a probe connects to."""

    address: str  # IPv4
    port: int
    timeout: float  # seconds for the whole probe
    connect_timeout: float | None = None  # seconds, if connecting may take less than that
    path: str | None = None  # None for a TCP check
    https: bool = False
    h2c: bool = False
    host: str | None = None  # the Host header and the TLS server name
    as_visitor: bool = False  # request a page, with all headers that a load balancer adds

    @property
    def url(self) -> str:
        return f"{'https' if self.https else 'http'}://{self.address}:{self.port}{self.path}"


def probe(target: Target) -> CheckResult:
    """Run one check. A TCP check passes if it connects, and an HTTP check if the status is 2xx.

    Redirects within the instance are followed. A redirect to another site passes without being followed, as in Kubernetes.
    So does every redirect over HTTP/2.
    """
    deadline = now() + target.timeout
    label = f"TCP connect {target.address}:{target.port}" if target.path is None else f"HTTP GET {target.url}"
    connected, cookies = False, dict[str, str]()
    try:
        for _ in range(MAX_REQUESTS):
            with _connect(target, deadline) as sock:
                connected = True
                if target.path is None:
                    return CheckResult(True)
                status, reason, headers = _get(sock, target, deadline, cookies)
            if 200 <= status < 300 or (target.h2c and status in _REDIRECTS):
                return CheckResult(True, status=status, remark=reason, is_leader=headers.get("nexus-role") == "leader")
            if status not in _REDIRECTS or not (location := headers.get("location")):
                return CheckResult(False, f"{label}: {status} {reason}".rstrip(), status=status)
            if (redirected := _redirect_target(target, location)) is None:
                return CheckResult(True, status=status)
            target = redirected
    except OSError as error:
        timed_out = isinstance(error, TimeoutError)
        limit = target.timeout if connected else target.connect_timeout or target.timeout
        text = f"timed out after {limit:g} s" if timed_out else error.strerror or str(error)
        return CheckResult(False, f"{label}: {text.lower()}", Reach.INSTANCE if connected else _reach(error), timed_out)
    except ValueError:  # its message may quote the response, which may contain a secret
        return CheckResult(False, f"{label}: invalid HTTP response")
    status = 0 if target.as_visitor else status  # a browser shows no page
    return CheckResult(False, f"{label}: stopped after {MAX_REQUESTS} redirects", status=status)


def is_probe(address: str, port: int) -> bool:
    """Return whether a running probe has connected from this address and port."""
    return (address, port) in _open_probes


@contextlib.contextmanager
def _connect(target: Target, deadline: float) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as sock:
        connect_by = now() + target.connect_timeout if target.connect_timeout else deadline
        _until(sock, min(connect_by, deadline)).connect((target.address, target.port))
        _open_probes.append(source := sock.getsockname())
        try:
            yield sock
        finally:
            _open_probes.remove(source)


def _reach(connect_error: OSError) -> Reach:
    if isinstance(connect_error, ConnectionError):
        return Reach.INSTANCE
    return Reach.NOT_SENT if connect_error.errno in _LOCAL_ERRORS else Reach.NO_REPLY


def _redirect_target(target: Target, location: str) -> Target | None:
    """Return where a redirect leads, or None if that is not the instance. Raises ValueError."""
    url = urlsplit(urljoin(target.url, location))
    path = (url.path or "/") + (f"?{url.query}" if url.query else "")
    if url.hostname == target.address:
        https = url.scheme == "https"
        return replace(target, path=path, https=https, port=url.port or (443 if https else 80))
    return replace(target, path=path) if target.host and url.hostname == target.host.lower() else None


def _get(sock: socket.socket, target: Target, deadline: float, cookies: dict[str, str]) -> tuple[int, str, dict[str, str]]:
    """Send a request, and return the status code, its reason and the headers. Raises OSError or ValueError.

    A visitor sends and updates `cookies`, by name, because a login's redirects fail or loop without them.
    """
    path = quote((target.path or "/").partition("#")[0], safe="/%?&=:;@+,$!*'()[]")
    if target.h2c:
        return _get_h2c(sock, target, path, deadline), "", {}
    if target.https:
        sock = _tls_context().wrap_socket(_until(sock, deadline), server_hostname=target.host)
    with sock:
        request = f"GET {path} HTTP/1.1\r\n{_request_headers(target, sock.getsockname()[0])}"
        if cookies:
            request += f"Cookie: {'; '.join(map('='.join, cookies.items()))}\r\n"
        _until(sock, deadline).sendall(f"{request}\r\n".encode())
        status, reason, fields, body = _read_header(sock, deadline)
        headers = dict(fields)
        deadline = min(deadline, now() + _BODY_TIMEOUT)
        with contextlib.suppress(OSError, ValueError):  # only the status decides
            _discard_body(sock, body, 0 if status == 204 else int(headers.get("content-length", MAX_BODY_SIZE)), deadline)
    if target.as_visitor:
        cookies.update(value.partition(";")[0].partition("=")[::2] for name, value in fields if name == "set-cookie")
    return status, reason, headers


def _request_headers(target: Target, own_address: str) -> str:
    """Many programs reject an unknown Host or redirect plain HTTP, so even a health check imitates the load balancer."""
    host = target.host or f"{target.address}:{target.port}"
    lines = f"Host: {host}\r\n"
    if target.host or target.as_visitor:
        lines += f"X-Forwarded-Proto: {'https' if target.host else 'http'}\r\n"
    if not target.as_visitor:
        return lines + _HEADERS
    return f"{lines}X-Forwarded-For: {own_address}\r\nX-Forwarded-Host: {host}\r\n{_VISITOR_HEADERS}"


def _get_h2c(sock: socket.socket, target: Target, path: str, deadline: float) -> int:
    authority = target.host or f"{target.address}:{target.port}"
    headers = {":method": "GET", ":scheme": "http", ":authority": authority, ":path": path}
    return h2c.get_status(
        headers | ({"x-forwarded-proto": "https"} if target.host else {}),
        send=lambda data: _until(sock, deadline).sendall(data),
        receive=lambda size: _until(sock, deadline).recv(size),
    )


def _read_header(sock: socket.socket, deadline: float) -> tuple[int, str, list[tuple[str, str]], bytes]:
    """Return the final status code, its reason, the headers with lower-case names, and the start of the body."""
    data, start = b"", 0
    while True:
        while not (end := _END_OF_HEADER.search(data, start)):
            if len(data) > MAX_HEADER_SIZE:
                raise OSError("the response header is too large")
            if not (chunk := _until(sock, deadline).recv(_CHUNK_SIZE)):
                raise OSError("connection closed without a complete response")
            data += chunk
        first, *lines = data[start : end.start()].decode(errors="replace").split("\n")
        if not (status := _STATUS_LINE.match(first)):
            raise ValueError("no status line")
        start = end.end()
        if int(status[1]) >= 200:
            headers = [(name.lower(), value.strip()) for name, _, value in (line.partition(":") for line in lines)]
            return int(status[1]), status[2], headers, data[start:]


def _discard_body(sock: socket.socket, chunk: bytes, length: int, deadline: float) -> None:
    """Read the rest of the body after `chunk`. Closing earlier would reset the connection, which many servers log."""
    remaining = min(length, MAX_BODY_SIZE) - len(chunk)
    while remaining > 0 and not chunk.endswith(b"0\r\n\r\n") and (chunk := _until(sock, deadline).recv(_CHUNK_SIZE)):
        remaining -= len(chunk)


def _until(sock: socket.socket, deadline: float) -> socket.socket:
    """Limit the socket's next operation to the deadline. Raises TimeoutError if that has passed."""
    if (remaining := deadline - now()) <= 0:
        raise TimeoutError
    sock.settimeout(remaining)
    return sock


@functools.cache
def _tls_context() -> ssl.SSLContext:
    """Return a context that accepts any certificate, because an instance's is usually self-signed."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
