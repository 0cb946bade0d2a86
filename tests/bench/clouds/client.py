"""Generate load as a client that finds the load balancers in DNS and honors the TTL."""

from __future__ import annotations

import http.client
import random
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import dns.exception
import dns.message
import dns.query

from fabfile.chaos.runner.load import REQUEST_TIMEOUT, LoadGenerator, LoadTarget, send_get

RATE = 5  # requests per second
CONNECT_TIMEOUT = 2.0  # seconds per address


@dataclass(frozen=True, slots=True)
class Answer:
    """The A records of a name, and their TTL in seconds."""

    addresses: frozenset[str] = frozenset()
    ttl: int = 0


def resolve(server: str, domain: str) -> Answer:
    """Query the authoritative server. The answer is empty if it does not respond."""
    with suppress(OSError, dns.exception.DNSException):
        for records in dns.query.udp(dns.message.make_query(domain, "A"), server, timeout=2).answer:
            return Answer(frozenset(map(str, records)), records.ttl)
    return Answer()


class DnsCache:
    """Keeps each answer for exactly its TTL. Thread-safe."""

    def __init__(self, query: Callable[[], Answer], clock: Callable[[], float] = time.monotonic) -> None:
        self._query, self._clock, self._lock = query, clock, threading.Lock()
        self._answer, self._expires_at = Answer(), clock()

    def addresses(self) -> list[str]:
        """Return the addresses in random order."""
        with self._lock:
            if self._clock() >= self._expires_at:
                self._answer = self._query()
                self._expires_at = self._clock() + self._answer.ttl
            return random.sample(sorted(self._answer.addresses), len(self._answer.addresses))


def connect_to_any(addresses: Sequence[str], port: int) -> socket.socket:
    """Connect to the first address that accepts. Raises OSError if none does."""
    for address in addresses:
        with suppress(OSError):
            return socket.create_connection((address, port), CONNECT_TIMEOUT)
    raise ConnectionError(f"cannot connect to {', '.join(addresses) or 'a name without addresses'}")


class DnsClient(LoadGenerator):
    """Sends each request once, on a new TLS connection. With `fallback`, it tries the next address if it cannot connect."""

    def __init__(self, domain: str, cache: DnsCache, *, fallback: bool) -> None:
        super().__init__(LoadTarget("", domain), RATE)
        self._cache, self._fallback = cache, fallback

    def _send(self, use_pool: bool) -> str:  # noqa: ARG002 - a kept connection would outlive the TTL
        addresses = self._cache.addresses()
        connection = http.client.HTTPConnection(self.target.domain)
        try:
            connection.sock = connect_to_any(addresses if self._fallback else addresses[:1], self.target.port)
            connection.sock.settimeout(REQUEST_TIMEOUT)
            connection.sock = self._context.wrap_socket(connection.sock, server_hostname=self.target.domain)
            status, _ = send_get(connection, self.target, {"Connection": "close"})
            return "" if status == 200 else f"status {status}"
        except (OSError, http.client.HTTPException) as error:
            return f"{type(error).__name__}: {error}"
        finally:
            connection.close()
