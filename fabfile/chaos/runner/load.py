"""Generate HTTP load at a constant rate.

The generator is open-loop: it sends one GET every 1/rate seconds, regardless of earlier requests. Latency is measured from
the scheduled time, so a stalled service shows in every request that it delayed. Requests alternate between keep-alive
connections (like a browser) and new connections (like curl), because the two fail in different ways.
"""

from __future__ import annotations

import contextlib
import http.client
import socket
import ssl
import threading
import time
from dataclasses import dataclass, field

from nexus_agents.protocol.objective import Objective

from ...common.tls import probe_context

__all__ = ["DEFAULT_RATE", "MAX_RATE", "ROUTE_RATE", "LoadGenerator", "LoadTarget", "RequestSample"]

DEFAULT_RATE = 20  # requests per second
ROUTE_RATE = 1  # for each route in a host drill; a page can be expensive to render
MAX_RATE = 500  # a higher rate would measure the operator's machine instead of the cluster
REQUEST_TIMEOUT = 15.0  # seconds until a request counts as failed


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The destination of the load: connect to `address:port` and request `domain` and `path`.

    Attributes:
        verify_tls: Require a certificate from a public CA. Must be false with Caddy's internal CA.
        slo: The service-level objective of the service, if it has one.
        any_path: The path need not be a public page. If the first response is a client error, such as 401 or 404, that
            status counts as a success. So does 429, because the drill itself can exceed a rate limit.
    """

    address: str
    domain: str
    path: str = "/"
    port: int = 443
    tls: bool = True
    verify_tls: bool = False
    slo: Objective | None = None
    service: str = ""
    any_path: bool = False

    @property
    def route(self) -> str:
        return f"{self.domain}{self.path}"


def make_tls_context(target: LoadTarget) -> ssl.SSLContext:
    """Return a TLS context that verifies certificates only if the target requires it."""
    return probe_context(verify=target.verify_tls)


def fetch(target: LoadTarget, context: ssl.SSLContext) -> tuple[int, bytes]:
    """Send one GET on a new connection and return the status and body.

    Raises:
        OSError, HTTPException: No complete response was received.
    """
    connection = connect(target, context)
    try:
        return send_get(connection, target, {"Connection": "close"})
    finally:
        connection.close()


class ConnectionPool:
    """A pool of keep-alive connections. Reuse is last in, first out, so the pool only grows to the peak concurrency."""

    def __init__(self, target: LoadTarget, context: ssl.SSLContext) -> None:
        self._target, self._context = target, context
        self._idle: list[http.client.HTTPConnection] = []
        self._lock = threading.Lock()

    def fetch(self, retry: bool = False) -> tuple[int, bytes]:
        """Send one GET and return the status and body.

        Idle connections that the server has closed are discarded, as in any client. By default, a connection that closes
        during a request is a failure, as it would be for a POST.

        Args:
            retry: Resend on a new connection if a reused one closes before the response, as browsers do for a GET. A
                server may close an idle connection just as it is reused (RFC 9110, section 9.2.2).

        Raises:
            OSError, HTTPException: No complete response was received.
        """
        connection, reusable = self._take_idle(), False
        may_retry = retry and connection is not None
        connection = connection or connect(self._target, self._context)
        try:
            try:
                response = _begin_get(connection, self._target, {})
            except ConnectionError, ssl.SSLEOFError:
                if not may_retry:
                    raise
                connection.close()
                connection = connect(self._target, self._context)
                response = _begin_get(connection, self._target, {})
            status, body, reusable = response.status, response.read(), not response.will_close
            if reusable:
                with self._lock:
                    self._idle.append(connection)
            return status, body
        finally:
            if not reusable:
                connection.close()

    def close(self) -> None:
        with self._lock:
            for connection in self._idle:
                connection.close()
            self._idle.clear()

    def _take_idle(self) -> http.client.HTTPConnection | None:
        while True:
            with self._lock:
                if not self._idle:
                    return None
                connection = self._idle.pop()
            if _is_open(connection.sock):
                return connection
            connection.close()


def connect(target: LoadTarget, context: ssl.SSLContext) -> http.client.HTTPConnection:
    """Open a new connection. Raises OSError on failure."""
    sock: socket.socket = socket.create_connection((target.address, target.port), REQUEST_TIMEOUT)
    try:
        # Otherwise a request on a reused connection waits for the delayed ACK of the previous one.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if target.tls:
            sock = context.wrap_socket(sock, server_hostname=target.domain)
    except OSError:
        sock.close()
        raise
    connection = http.client.HTTPConnection(target.domain, 80, timeout=REQUEST_TIMEOUT)
    connection.sock, connection.auto_open = sock, 0  # never reconnect to the address that the domain resolves to
    return connection


def send_get(connection: http.client.HTTPConnection, target: LoadTarget, headers: dict[str, str]) -> tuple[int, bytes]:
    """Send one GET on this connection and return the status and body."""
    response = _begin_get(connection, target, headers)
    return response.status, response.read()


def _begin_get(
    connection: http.client.HTTPConnection, target: LoadTarget, headers: dict[str, str]
) -> http.client.HTTPResponse:
    """Send a GET and wait for the response headers. Raises ConnectionError if the connection closes first."""
    connection.request("GET", target.path, headers=headers)
    return connection.getresponse()


def _is_open(sock: socket.socket) -> bool:
    """Return whether an idle connection is open and has no unexpected data. TLS control messages are not data."""
    sock.settimeout(0)
    try:
        sock.recv(1)
    except BlockingIOError, ssl.SSLWantReadError:
        return True
    except OSError:
        return False
    finally:
        with contextlib.suppress(OSError):
            sock.settimeout(REQUEST_TIMEOUT)
    return False


@dataclass(frozen=True, slots=True)
class RequestSample:
    """The result of one request.

    Attributes:
        due_s: The scheduled time, in seconds since the generator's `started_at`.
        ms: Milliseconds from the scheduled time to the end of the response.
        error: The cause of a failure.
    """

    due_s: float
    ms: float
    ok: bool
    error: str = ""

    @property
    def ended_s(self) -> float:
        return self.due_s + self.ms / 1000


@dataclass
class LoadGenerator:
    """A context manager that sends `rate` requests per second until it exits. `started_at` is a time.monotonic() value."""

    target: LoadTarget
    rate: float = DEFAULT_RATE
    started_at: float = field(default_factory=time.monotonic)
    samples: list[RequestSample] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._next_due = time.monotonic()
        self._context = make_tls_context(self.target)
        self._pool = ConnectionPool(self.target, self._context)
        self._used_pool = False  # whether the last request used a keep-alive connection
        self._first_status = 0

    def __enter__(self) -> LoadGenerator:
        self._next_due = time.monotonic()
        # Start enough threads that one is free for the next request even if all others wait for REQUEST_TIMEOUT.
        for _ in range(max(4, min(256, int(self.rate * REQUEST_TIMEOUT)))):
            thread = threading.Thread(target=self._send_until_stopped, daemon=True)
            self._threads.append(thread)
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self, timeout: float = REQUEST_TIMEOUT + 5) -> None:
        """Stop sending, and wait up to `timeout` seconds for the requests in flight."""
        self._stopping.set()
        deadline = time.monotonic() + timeout
        while self._threads:
            self._threads.pop().join(max(0.0, deadline - time.monotonic()))
        self._pool.close()

    def failed(self) -> list[RequestSample]:
        with self._lock:
            return [s for s in self.samples if not s.ok]

    def _send_until_stopped(self) -> None:
        while True:
            with self._lock:
                due = self._next_due
                self._next_due += 1 / self.rate
                use_pool = self._used_pool = not self._used_pool
            if self._stopping.wait(max(0.0, due - time.monotonic())):
                return
            error = self._send(use_pool)
            sample = RequestSample(due - self.started_at, (time.monotonic() - due) * 1000, not error, error)
            with self._lock:
                self.samples.append(sample)

    def _send(self, use_pool: bool) -> str:
        """Send one request and return its error, or an empty string for a complete, successful response."""
        try:
            status, _ = self._pool.fetch(retry=True) if use_pool else fetch(self.target, self._context)
            self._first_status = self._first_status or status
            is_usual = self.target.any_path and status < 500 and status in (self._first_status, 429)
            return "" if status < 400 or is_usual else f"status {status}"
        except (OSError, http.client.HTTPException) as error:
            return f"{type(error).__name__}: {error}"
