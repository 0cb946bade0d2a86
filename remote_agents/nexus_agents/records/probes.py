"""Observe whether each load balancer responds, and for which domains it has a certificate.

Probes use the mesh, because a host behind NAT often cannot reach its own public address.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ..common.runtime import wall_time
from ..common.x509 import parse_validity
from ..protocol.dns import RESYNC_INTERVAL, BalancerState
from .parallel import in_parallel
from .selection import USABLE_STATES, Health, next_health

TIMEOUT = 2.0  # seconds for each step of a probe; TCP resends a lost SYN after 1 s
MISSING_CERTIFICATE_INTERVAL = 4.0  # seconds between handshakes until one succeeds
MAX_HANDSHAKES = 18  # at once
MAX_INCONCLUSIVE = 2  # consecutive handshakes; any further failure counts as a refusal


def responds(address: str, port: int) -> bool:
    """Return whether Caddy responds. Go's server handles `OPTIONS *` itself, so the access log does not grow."""
    try:
        with socket.create_connection((address, port), TIMEOUT) as connection:
            connection.sendall(b"OPTIONS * HTTP/1.1\r\nHost: nexus-probe\r\nConnection: close\r\n\r\n")
            # A single read, or a compromised host could stall every update with a response that never ends.
            return connection.recv(1024).startswith(b"HTTP/1.1 200 ")
    except OSError:
        return False


def has_certificate(address: str, port: int, domain: str) -> bool | None:
    """Return whether a TLS handshake for the domain presents an unexpired certificate, or None after a network error."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the issuer can be a private CA, and no data is sent
    try:
        with (
            socket.create_connection((address, port), TIMEOUT) as connection,
            context.wrap_socket(connection, server_hostname=domain.replace("*", "nexus-probe")) as session,
        ):
            _, expires_at = parse_validity(session.getpeercert(binary_form=True) or b"")
    except (ssl.SSLError, ConnectionRefusedError, ValueError):
        return False
    except OSError:
        return None
    return wall_time() < expires_at


class _Handshake(NamedTuple):
    succeeded: bool | None = None
    repeat_at: float = 0.0
    failures: int = 0


def _next_handshake(last: _Handshake, succeeded: bool | None, at: float) -> _Handshake:
    if succeeded:
        return _Handshake(True, at + RESYNC_INTERVAL)
    is_refused = succeeded is False and not last.succeeded  # right after a success, Caddy may be reloading
    is_conclusive = is_refused or last.succeeded is False or last.failures >= MAX_INCONCLUSIVE
    return _Handshake(False if is_conclusive else None, at + MISSING_CERTIFICATE_INTERVAL, last.failures + 1)


class BalancerMonitor:
    """The probe results of one leadership term."""

    def __init__(self, http_port: int, https_port: int, inherited: Mapping[str, BalancerState]) -> None:
        """`inherited` has the previous primary's states, so that an election does not end a recovery early."""
        self._http_port, self._https_port = http_port, https_port
        self._health = {name: Health(state) for name, state in inherited.items() if state is not BalancerState.DRAINING}
        self._handshakes: dict[tuple[str, str], _Handshake] = {}  # by domain and load balancer

    def probe(self, addresses: Mapping[str, str], alive: Collection[str], domains: Sequence[str], at: float) -> None:
        """Probe each load balancer that is `alive` at its mesh address, and repeat the handshakes that are due."""
        results = in_parallel(lambda name: name in alive and responds(addresses[name], self._http_port), addresses)
        self._health = {
            name: next_health(self._health.get(name), is_alive=name in alive, responds=results[name], at=at)
            for name in addresses
        }
        usable = [name for name, health in self._health.items() if health.state in USABLE_STATES]
        known = {(d, name): self._handshakes.get((d, name), _Handshake()) for d in domains for name in usable}
        due = [pair for pair, last in known.items() if results[pair[1]] and at >= last.repeat_at]
        due.sort(key=lambda pair: known[pair].repeat_at)
        outcomes = in_parallel(
            lambda pair: has_certificate(addresses[pair[1]], self._https_port, pair[0]), due[:MAX_HANDSHAKES]
        )
        self._handshakes = known | {pair: _next_handshake(known[pair], result, at) for pair, result in outcomes.items()}

    def states(self, drained: Collection[str]) -> dict[str, BalancerState]:
        """Return each load balancer's state after the last probe."""
        return {
            name: BalancerState.DRAINING if name in drained and health.state in USABLE_STATES else health.state
            for name, health in self._health.items()
        }

    def certificates(self, domain: str) -> dict[str, bool]:
        """Return whether each load balancer has a certificate for the domain, omitting those for which it is unknown."""
        results = {name: self._handshakes.get((domain, name), _Handshake()).succeeded for name in self._health}
        return {name: result for name, result in results.items() if result is not None}
