"""The main loop of nexus-records. It runs on every manager, and acts only on the primary's host.

It is separate from the orchestrator, which has no network access and must never wait for an external service.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from ..common.consul import SOCKET, Consul, ConsulError
from ..common.notify import log, notify, ping_watchdog
from ..common.runtime import now, wall_time
from ..common.watch import watch_ticks
from ..protocol.codec import from_data
from ..protocol.dns import (
    RESYNC_INTERVAL,
    BalancerState,
    DnsProvider,
    DnsSettings,
    DnsStatus,
    DomainStatus,
    RecordState,
    managed_domains,
)
from .cloudflare import Cloudflare
from .hook import NO_DOMAIN, HookPublisher
from .ownership import record_type
from .probes import BalancerMonitor
from .publisher import DomainClient, Publisher, Targets, ZonePublisher
from .selection import select_balancers
from .store import WATCHED_PATHS, RecordInputs, Store

PROBE_INTERVAL = 2.0  # seconds
REFRESH_INTERVAL = 30.0  # seconds between unconditional fetches, in case a change was missed
CONSUL_TIMEOUT = 4.0  # seconds; a consistent read takes two round trips between managers


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentSettings:
    """The agent's settings file. The ports are those of the load balancers."""

    host: str
    http_port: int
    https_port: int
    dns: DnsSettings
    consul: str = SOCKET


def _client_factory(settings: DnsSettings) -> Callable[[str], DomainClient]:
    """Return a function that creates the provider's client. dnspython is installed only for RFC 2136."""
    if settings.provider is DnsProvider.RFC2136:
        from .rfc2136 import Rfc2136Client  # noqa: PLC0415  optional dependency

        return partial(Rfc2136Client, settings)
    return Cloudflare(settings).client


def _public_addresses(state: RecordInputs, names: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({address for name in names for address in state.balancers[name].public_addresses}))


def _with_ipv4(addresses: tuple[str, ...], state: RecordInputs, balancers: Mapping[str, BalancerState]) -> tuple[str, ...]:
    """Add the best IPv4 addresses if there is none. Many clients need one, and resolvers cache its absence for long."""
    if any(record_type(address) == "A" for address in addresses):
        return addresses
    ipv4 = {name: [a for a in host.public_addresses if record_type(a) == "A"] for name, host in state.balancers.items()}
    best = select_balancers({name: balancers[name] for name in ipv4 if ipv4[name]}) or ipv4
    return tuple(sorted({*addresses, *(address for name in best for address in ipv4[name])}))


class Term:
    """The agent's work during one leadership term. It continues from the previous term's status."""

    def __init__(self, settings: AgentSettings, store: Store, state: RecordInputs, clock: Callable[[], float]) -> None:
        self.lock, self.fencing_epoch = state.lock, state.fencing_epoch
        self._dns, self._store, self._clock = settings.dns, store, clock
        self._written = state.status or DnsStatus(host=self.lock.host, epoch=self.lock.epoch, at=0)
        self._rewrite_at = 0.0
        self._domains, self._active = dict(self._written.domains), self._written.active
        self._monitor = BalancerMonitor(settings.http_port, settings.https_port, self._written.balancers)
        self._publisher: Publisher | None = None
        self._connect = _client_factory(self._dns)  # outlives each publisher, because it knows the provider's rate limit

    def reconcile(self, state: RecordInputs) -> None:
        """Probe the load balancers, update the records and write the status. Raises ConsulError."""
        desired = self._desired_domains(state)
        self._monitor.probe({n: host.address for n, host in state.balancers.items()}, state.alive, desired, self._clock())
        balancers = self._monitor.states(state.drained)
        if not desired and self._dns.provider is DnsProvider.HOOK:
            desired = [NO_DOMAIN]
        # The records of a zone that is no longer configured are left as they are.
        names = {*desired, *managed_domains(self._domains, self._dns.zones)}
        self._domains = {name: self._domains.get(name, DomainStatus()) for name in sorted(names)}
        if selected := select_balancers(balancers):
            if names - self._written.domains.keys():
                self._write_status(balancers)  # first, so that the next primary knows every domain that may have records
            self._publish(self._targets(state, balancers, selected, desired), desired)
        else:
            self._publisher = None  # its successor verifies every domain
            self._domains = {n: replace(d, state=RecordState.NO_BALANCER, detail="") for n, d in self._domains.items()}
        self._write_status(balancers)

    def _desired_domains(self, state: RecordInputs) -> list[str]:
        domains = [domain for route in state.routes.routes for domain in route.domains] if state.routes else []
        if state.routes is None or state.routes.rejected:  # an unreadable route is not a removed one
            domains += self._domains
        return managed_domains(domains, self._dns.zones)

    def _targets(
        self, state: RecordInputs, balancers: Mapping[str, BalancerState], selected: list[str], desired: Iterable[str]
    ) -> Targets:
        records: dict[str, tuple[str, ...]] = dict.fromkeys(self._domains, ())
        serves_all = set(selected)
        for domain in desired:
            known, published = self._monitor.certificates(domain), set(self._domains[domain].addresses)
            # Without a conclusive handshake, a load balancer is neither added nor withdrawn.
            certified = [n for n, host in state.balancers.items() if known.get(n, published & set(host.public_addresses))]
            serving = select_balancers(balancers, () if domain == NO_DOMAIN else certified)
            records[domain] = _with_ipv4(_public_addresses(state, serving), state, balancers)
            serves_all.intersection_update(serving)
        if self._active not in selected:  # moving a floating IP breaks connections, so it never moves back
            self._active = min(serves_all or selected)
        # A domain in conflict lists foreign addresses, and an unconfirmed write may have added any load balancer's.
        written = (domain.addresses for domain in self._domains.values() if not domain.state.is_foreign)
        own = frozenset(_public_addresses(state, state.balancers)).union(*written)
        return Targets(records=records, addresses=_public_addresses(state, selected), active=self._active, deletable=own)

    def _publish(self, targets: Targets, desired: Collection[str]) -> None:
        self._publisher = self._publisher or self._create_publisher()
        for name, outcome in self._publisher.publish(targets).items():
            if outcome.state is RecordState.FAILED:
                self._domains[name] = replace(outcome, addresses=self._domains[name].addresses)
            elif name not in desired:
                log(f"{name}: no longer managed")
                del self._domains[name]
            elif outcome.state is RecordState.CNAME and outcome.detail in desired:
                self._domains[name] = replace(outcome, state=RecordState.ALIAS)
            else:
                self._domains[name] = outcome

    def _create_publisher(self) -> Publisher:
        epoch, is_primary = self.fencing_epoch, partial(self._store.holds, self.lock)
        if self._dns.provider is DnsProvider.HOOK:
            return HookPublisher(self._dns, epoch=epoch, is_primary=is_primary, clock=self._clock)
        return ZonePublisher(self._dns, self._connect, epoch=epoch, is_primary=is_primary, clock=self._clock)

    def _write_status(self, balancers: Mapping[str, BalancerState]) -> None:
        domains = {}
        for name, domain in self._domains.items():
            missing = sorted(host for host, present in self._monitor.certificates(name).items() if not present)
            domains[name] = replace(domain, without_certificate=tuple(missing))
        status = replace(self._written, balancers=balancers, domains=domains, active=self._active)
        if status != self._written or self._clock() >= self._rewrite_at:
            status = replace(status, host=self.lock.host, epoch=self.lock.epoch, at=wall_time())
            self._store.write_status(self.lock, status)
            _log_changes(self._written, status)
            self._written, self._rewrite_at = status, self._clock() + RESYNC_INTERVAL


def _log_changes(old: DnsStatus, new: DnsStatus) -> None:
    for name, state in new.balancers.items():
        if old.balancers.get(name) is not state:
            log(f"Load balancer {name}: {state}")
    for name, domain in new.domains.items():
        if old.domains.get(name) != domain:
            log(f"{name}: {domain.state} [{', '.join(domain.addresses)}] {domain.detail}".rstrip())


class RecordsAgent:
    """The agent of one manager."""

    def __init__(self, consul: Consul, settings: AgentSettings, clock: Callable[[], float] = now) -> None:
        self._settings, self._store, self._clock = settings, Store(consul, settings.host), clock
        self._state: RecordInputs | None = None
        self._term: Term | None = None
        self._fetch_at = 0.0

    def tick(self, changed: bool) -> None:
        """Fetch the state if a watch reported a change or a refresh is due, and act on it if this host is the primary."""
        try:
            if changed or self._clock() >= self._fetch_at:
                self._state, self._fetch_at = self._store.fetch(), self._clock() + REFRESH_INTERVAL
            if self._state is None:
                return
            if (
                self._term is None
                or self._term.lock != self._state.lock
                or self._term.fencing_epoch != self._state.fencing_epoch
            ):
                log(f"Managing DNS records in epoch {self._state.lock.epoch}")
                self._term = Term(self._settings, self._store, self._state, self._clock)
            self._term.reconcile(self._state)
        except ConsulError:  # the connection status reports it if it persists
            self._fetch_at = 0.0


def main(data: Mapping[str, Any], token: str | None) -> int:
    """Run the agent forever. `data` has the fields of `AgentSettings`."""
    settings = from_data(AgentSettings, data)
    # dnspython before 2.4 (Debian 12) imports `requests` if it is installed, as it is with cloud-init. The agent would
    # then use 32 MB instead of 26 MB, and exceed its limit of 30 MB.
    sys.modules["requests"] = None  # type: ignore[assignment]  # makes the import raise ImportError
    if settings.dns.provider is not DnsProvider.HOOK:
        _client_factory(settings.dns)  # a missing library must fail the deploy, not a failover
    consul = Consul(token, settings.consul, CONSUL_TIMEOUT)
    agent = RecordsAgent(consul, settings)
    notify("READY=1")
    ticks = watch_ticks(consul, WATCHED_PATHS, PROBE_INTERVAL)
    while True:
        ping_watchdog(consul.connection_status.status())
        agent.tick(next(ticks))
