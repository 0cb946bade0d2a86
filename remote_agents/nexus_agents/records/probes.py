"""Observe whether each load balancer responds, and for which domains it has a certificate.

Probes use the mesh, because a host behind NAT often cannot reach its own public address.
"""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from ..protocol.dns import RESYNC_INTERVAL, BalancerState
from .parallel import in_parallel
from .selection import USABLE_STATES, Health, next_health

TIMEOUT = 2.0  # seconds for each step of a probe; TCP resends a lost SYN after 1 s
MISSING_CERTIFICATE_INTERVAL = 4.0  # seconds between handshakes until one succeeds
MAX_HANDSHAKES = 18  # at once


def responds(address: str, port: int) -> bool:
    """Return whether Caddy responds. Go's server handles `OPTIONS *` itself, so the access log does not grow."""
    try:
        with closing(http.client.HTTPConnection(address, port, timeout=TIMEOUT)) as connection:
            connection.request("OPTIONS", "*")
            return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False


def has_certificate(address: str, port: int, domain: str) -> bool | None:
    """Return whether a TLS handshake for the domain succeeds, or None after a network error."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the issuer can be a private CA, and no data is sent
    try:
        with socket.create_connection((address, port), TIMEOUT) as connection:
            context.wrap_socket(connection, server_hostname=domain.replace("*", "nexus-probe")).close()
    except (ssl.SSLError, ConnectionRefusedError, ValueError):
        return False
    except OSError:
        return None
    return True


class _Handshake(NamedTuple):
    succeeded: bool | None = None
    repeat_at: float = 0.0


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
        for pair, succeeded in outcomes.items():
            if succeeded:
                known[pair] = _Handshake(True, at + RESYNC_INTERVAL)
            else:  # one refusal after a success is inconclusive: Caddy may be reloading
                known[pair] = _Handshake(None if known[pair].succeeded else succeeded, at + MISSING_CERTIFICATE_INTERVAL)
        self._handshakes = known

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
