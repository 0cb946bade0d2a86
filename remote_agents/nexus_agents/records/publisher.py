"""Bring each domain's records to the desired addresses: read, check ownership, write, and read back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Protocol

from ..common.runtime import now
from ..protocol.codec import short_text
from ..protocol.dns import RESYNC_INTERVAL, DnsSettings, DomainStatus, RecordState
from .ownership import Records, desired_records, find_conflict
from .parallel import in_parallel

BATCH_SIZE = 8  # domains that are updated at once
TIME_BUDGET = 5.0  # seconds after which no further batch starts, so that a slow provider does not stop the probes
MAX_RETRY_DELAY = 30.0  # seconds


class ProviderError(Exception):
    """A request to the provider failed. The message never contains a credential."""


class DomainClient(Protocol):
    """Access to one domain's records. `read` and `replace` raise ProviderError."""

    def read(self) -> Records:
        """Return the records at the provider, at most a few seconds old, and with the result of the last `replace`."""

    def replace(self, current: Records, desired: Records) -> None:
        """Replace the result of the last `read` in one transaction. Fails if the ownership record has changed since."""

    def close(self) -> None:
        """Close the connection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Targets:
    """What to publish."""

    records: Mapping[str, tuple[str, ...]]  # domain -> sorted addresses; empty only for a removed domain
    addresses: tuple[str, ...] = ()  # of the selected load balancers, regardless of certificates
    active: str = ""  # see `DnsStatus.active`
    deletable: frozenset[str] = field(default=frozenset(), compare=False)  # the addresses that the cluster may have written


class Publisher(Protocol):
    """Publishes targets during one leadership term."""

    def publish(self, targets: Targets) -> dict[str, DomainStatus]:
        """Make the attempts that are due, and return the outcomes of only those. A failure has no addresses."""


def retry_delay(failures: int) -> float:
    """Return the seconds to wait after this many consecutive failures."""
    return min(2.0 ** min(failures - 1, 10), MAX_RETRY_DELAY)


@dataclass(frozen=True, slots=True)
class _Attempt:
    addresses: tuple[str, ...]
    failures: int = 0
    repeat_at: float = 0.0


class ZonePublisher:
    """The publisher for providers whose records can be read."""

    def __init__(
        self,
        settings: DnsSettings,
        connect: Callable[[str], DomainClient],
        *,
        epoch: int,
        is_primary: Callable[[], bool],
        clock: Callable[[], float] = now,
    ) -> None:
        """`is_primary` confirms the term before each write. It and `connect` are called from several threads."""
        self._settings, self._connect, self._epoch = settings, connect, epoch
        self._is_primary, self._clock = is_primary, clock
        self._attempts: dict[str, _Attempt] = {}

    def publish(self, targets: Targets) -> dict[str, DomainStatus]:
        started = self._clock()
        unchanged = {name: last for name, last in self._attempts.items() if last.addresses == targets.records.get(name)}
        attempts = {name: unchanged.get(name, _Attempt(addresses)) for name, addresses in targets.records.items()}
        due = sorted((name for name in attempts if attempts[name].repeat_at <= started), key=lambda n: attempts[n].repeat_at)
        outcomes: dict[str, DomainStatus] = {}
        while due and self._clock() - started < TIME_BUDGET:
            outcomes |= in_parallel(lambda name: self._try_sync(name, targets), due[:BATCH_SIZE])
            del due[:BATCH_SIZE]
        for name, outcome in outcomes.items():
            failures = attempts[name].failures + 1 if outcome.state is RecordState.FAILED else 0
            delay = retry_delay(failures) if failures else RESYNC_INTERVAL
            attempts[name] = _Attempt(targets.records[name], failures, self._clock() + delay)
        self._attempts = attempts
        return outcomes

    def _try_sync(self, domain: str, targets: Targets) -> DomainStatus:
        try:
            with closing(self._connect(domain)) as client:
                return self._sync(client, domain, targets)
        except ProviderError as error:
            return DomainStatus(state=RecordState.FAILED, detail=short_text(str(error)))

    def _sync(self, client: DomainClient, domain: str, targets: Targets) -> DomainStatus:
        settings, addresses = self._settings, targets.records[domain]
        adopt, adopt_from = (domain in settings.adopt, settings.adopt_from) if addresses else (False, "")
        current, desired = client.read(), desired_records(addresses, settings, self._epoch)
        if conflict := find_conflict(current, owner=settings.owner, epoch=self._epoch, adopt=adopt, adopt_from=adopt_from):
            return conflict
        if not addresses and not targets.deletable.issuperset(current.addresses):  # the domain has moved elsewhere
            return DomainStatus(state=RecordState.NOT_ADOPTED, addresses=current.addresses)
        if current != desired:
            if not self._is_primary():
                raise ProviderError("cannot confirm that this host is still the primary")
            client.replace(current, desired)
            if client.read() != desired:
                raise ProviderError("the provider accepted the update, but returns other records or another TTL")
        return DomainStatus(state=RecordState.SYNCED, addresses=addresses)
