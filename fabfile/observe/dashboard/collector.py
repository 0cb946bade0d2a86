"""Keep the dashboard's state current with background threads.

`Collector` writes to `SharedState`, and each open page waits there for changes. Every thread reads one source, and all of
them share the SSH connections of one session:

managers     blocking queries, with separate threads per manager so that a dead one does not delay the others
hosts        load, memory, disks and clock, every few seconds
members      the role and lag of each member of a database
traffic      the load balancers' request counters
drills       the local directory of drill reports, which `inv chaos` writes from another process
diagnostics  the full check of `inv doctor`: shortly after a change or a new finding, otherwise once a minute
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Condition, Event, Thread
from typing import Any

from ...common.errors import HostError, NexusError
from ...health.history import LoggedEvent
from ...health.model import ConsulStatus
from ...health.queries import fetch_consul_status, with_member_statuses
from ...session.context import Session
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from ..doctor.collect import OperatorFiles, collect_diagnostics, fetch_host_diagnostics
from ..doctor.diagnose import diagnose
from .model.metrics import Counters, parse_counters, traffic_between
from .model.state import DashboardState, HostReading, Traffic
from .sources import (
    load_recent_drills,
    read_audit_records,
    read_cpu_history,
    watch_checks,
    watch_events,
)

_MAX_EVENTS = 500  # only the newest are retained
_TRAFFIC_SAMPLES = 6  # size of the window over which traffic rates are computed
# Times in seconds.
_HOST_POLL_INTERVAL = 10.0
_HOST_TIMEOUT = 25.0  # the host itself waits up to 20 s for its disks
_TRAFFIC_POLL_INTERVAL = 5.0
_MEMBER_POLL_INTERVAL = 5.0
_DIAGNOSTICS_INTERVAL = 60.0
_SETTLE_DELAY = 4.0  # from a change to the next full check, which would otherwise see an intermediate state
_DRILLS_POLL_INTERVAL = 1.0
_MIN_QUERY_INTERVAL = 0.2  # rate limit for queries to a manager
_RETRY_DELAY = 3.0  # before a failed source is queried again
_STATUS_MAX_AGE = 15.0  # how long a status with a leader takes precedence over a newer one without

ProblemKeys = set[tuple[str, str]]  # (check, host)


class SharedState:
    """A thread-safe, versioned holder of the current `DashboardState`."""

    def __init__(self, initial: DashboardState) -> None:
        self._current, self._version, self._changed = initial, 0, Condition()

    @property
    def current(self) -> DashboardState:
        return self._current

    def update(self, change: Callable[[DashboardState], DashboardState]) -> None:
        """Replace the state with `change(state)` and wake all waiting threads."""
        with self._changed:
            self._current = change(self._current)
            self._version += 1
            self._changed.notify_all()

    def wait(self, version: int, seconds: float) -> int:
        """Wait up to `seconds` for a state newer than `version`, and return the current version."""
        with self._changed:
            self._changed.wait_for(lambda: self._version != version, seconds)
            return self._version


class Collector:
    """The background threads that update a `SharedState`. Call `start` inside the session's `with` block.

    Args:
        load_files: Returns the current operator files, such as services.yml, and whether hosts.yml has changed.
        read_metrics: Returns a host's metrics in OpenMetrics format. None disables traffic measurement.
    """

    def __init__(
        self,
        session: Session,
        state: SharedState,
        load_files: Callable[[], tuple[OperatorFiles, bool]],
        read_metrics: Callable[[Remote], str] | None = None,
    ) -> None:
        self._session, self._state, self._load_files, self._read_metrics = session, state, load_files, read_metrics
        self._refresh_requested, self._stopped = Event(), Event()
        self._statuses: dict[str, tuple[float, ConsulStatus]] = {}

    def start(self) -> None:
        for manager in self._session.managers:
            self._start_thread(partial(self._watch_checks, manager))
            self._start_thread(partial(self._watch_events, manager))
        for remote in self._session:
            self._start_thread(partial(self._poll_host, remote))
        self._start_thread(self._poll_diagnostics)
        self._start_thread(self._poll_members)
        self._start_thread(self._watch_drills)
        if self._read_metrics:
            self._start_thread(partial(self._poll_traffic, self._read_metrics))

    def stop(self) -> None:
        self._stopped.set()
        self._refresh_requested.set()

    def refresh(self) -> None:
        """Request a full check now."""
        self._refresh_requested.set()

    def _start_thread(self, work: Callable[[], None]) -> None:
        """Run `work` in a thread and restart it until the collector stops. The page shows the age of stale data."""

        def run() -> None:
            while not self._stopped.is_set():
                self._reload_token()
                with suppress(Exception):  # library errors too: a dead thread would look like a source with no changes
                    work()
                self._stopped.wait(_RETRY_DELAY)

        Thread(target=run, daemon=True).start()

    def _reload_token(self) -> None:
        """Reload the token, which a first deploy or a rotation may change while the page is open."""
        with suppress(NexusError, OSError):
            self._session.reload_tokens()

    def _watch_checks(self, remote: Remote) -> None:
        try:
            for _ in self._until_stopped(watch_checks(remote)):
                self._update_status(remote)
        except HostError:
            if self._statuses.pop(remote.host.name, None) and not self._statuses:  # that was the last manager
                self._state.update(lambda state: replace(state, status=ConsulStatus()))
                self._refresh_requested.set()
            raise

    def _watch_events(self, remote: Remote) -> None:
        for events in self._until_stopped(watch_events(remote)):
            if events:
                self._add_events(events)
                self._update_status(remote)

    def _add_events(self, events: list[LoggedEvent]) -> None:
        self._state.update(lambda state: replace(state, events=_merge_events(state.events, events)))

    def _until_stopped(self, source: Iterator[Any]) -> Iterator[Any]:
        for item in source:
            if self._stopped.is_set():
                return
            yield item
            self._stopped.wait(_MIN_QUERY_INTERVAL)

    def _update_status(self, remote: Remote) -> None:
        """Fetch the cluster status from one manager, and publish the best recent status of all managers."""
        status = fetch_consul_status([remote])
        if status.server is None:
            raise HostError(remote.host.name, "Consul is unreachable", "inv status")
        now = time.time()
        self._statuses[remote.host.name] = now, status
        at, best = select_status({**self._statuses, remote.host.name: (now, status)}, now)
        before = self._state.current.status
        changes: dict[str, Any] = {"services": best.services_health, "services_at": at} if best.leader else {}
        self._state.update(lambda state: replace(state, status=best, status_at=at, **changes))
        if before is not None and _status_fingerprint(before) != _status_fingerprint(best):
            Thread(target=self._refresh_after_delay, daemon=True).start()

    def _refresh_after_delay(self) -> None:
        if not self._stopped.wait(_SETTLE_DELAY):
            self._refresh_requested.set()

    def _poll_host(self, remote: Remote) -> None:
        while not self._stopped.is_set():
            try:
                vitals, clock = fetch_host_diagnostics(remote, _HOST_TIMEOUT)
                reading = HostReading(time.time(), vitals, clock)
            except HostError as error:
                reading = HostReading(time.time(), error=error.reason)
            self._store_host_reading(remote.host.name, reading)
            self._stopped.wait(_HOST_POLL_INTERVAL if reading.vitals else _RETRY_DELAY)

    def _store_host_reading(self, name: str, reading: HostReading) -> None:
        previous = self._state.current.host_readings.get(name)
        self._state.update(lambda state: replace(state, host_readings={**state.host_readings, name: reading}))
        if previous and previous.error and not reading.error:
            self._refresh_requested.set()  # the host is reachable again, but its state is still unknown

    def _poll_members(self) -> None:
        while not self._stopped.is_set():
            if services := self._state.current.services:
                statuses = with_member_statuses(self._session, services).member_statuses
                if statuses != self._state.current.member_statuses:
                    self._state.update(partial(replace, member_statuses=statuses))
            self._stopped.wait(_MEMBER_POLL_INTERVAL if services else _MIN_QUERY_INTERVAL)

    def _poll_traffic(self, read_metrics: Callable[[Remote], str]) -> None:
        """Compute traffic rates over the recent samples. The counters change every 10 s, which is every second sample."""
        balancers = self._session.select(self._session.cluster.hosts_with_role("loadbalancer"))
        samples = deque[tuple[dict[str, Counters], float]](maxlen=_TRAFFIC_SAMPLES)
        while not self._stopped.is_set():
            counters, now = (
                for_each_host(balancers, lambda remote: parse_counters(read_metrics(remote)))[0],
                time.monotonic(),
            )
            before, at = samples[len(samples) % 2] if len(samples) > 1 else ({}, now)  # an even number of samples ago
            if pairs := [(before[name], counts) for name, counts in counters.items() if name in before and counts]:
                self._store_traffic(traffic_between(pairs, now - at))
            elif self._state.current.traffic:
                self._store_traffic({})  # no load balancer reports; old rates would suggest that requests are served
            samples.append((counters, now))
            self._stopped.wait(_TRAFFIC_POLL_INTERVAL)

    def _store_traffic(self, traffic: dict[str, Traffic]) -> None:
        self._state.update(lambda state: replace(state, traffic=traffic))

    def _watch_drills(self) -> None:
        directory = self._session.cluster.state / "drills"
        known: set[Path] = set()
        while not self._stopped.is_set():
            if (files := set(directory.glob("[!.]*"))) != known:
                self._state.update(partial(replace, drills=load_recent_drills(directory)))
                known = files
            self._stopped.wait(_DRILLS_POLL_INTERVAL)

    def _poll_diagnostics(self) -> None:
        before: ProblemKeys = set()
        while not self._stopped.is_set():
            self._refresh_requested.clear()
            self._reload_token()
            try:
                problems = self._update_diagnostics()
            except Exception as error:
                reason = error.first_line if isinstance(error, NexusError) else f"{type(error).__name__}: {error}"
                self._state.update(partial(replace, diagnostics_error=reason))
                raise
            self._stopped.wait(_SETTLE_DELAY)  # rate limit: a deploy causes constant changes
            if problems <= before:  # otherwise check again at once: a new problem may be transient, such as a starting unit
                self._refresh_requested.wait(_DIAGNOSTICS_INTERVAL)
            before = problems

    def _update_diagnostics(self) -> ProblemKeys:
        files, stale = self._load_files()
        diagnostics, records, cpu_history = (
            collect_diagnostics(self._session, files, in_turn=True),
            read_audit_records(self._session),
            read_cpu_history(self._session),
        )
        changes: dict[str, Any] = {"diagnostics": diagnostics, "stale": stale, "diagnostics_error": ""}
        # Retain the previous value of anything that cannot be read now.
        changes |= {name: value for name, value in (("audit", records), ("cpu_history", cpu_history)) if value}
        self._state.update(lambda state: replace(state, **changes))
        return {(problem.check, host) for problem in diagnose(diagnostics).problems for host in problem.hosts or ("",)}


def select_status(statuses: Mapping[str, tuple[float, ConsulStatus]], now: float) -> tuple[float, ConsulStatus]:
    """Return the newest (time, status) with a leader, or the newest of all if no recent status has a leader."""
    with_leader = [entry for entry in statuses.values() if entry[1].leader and now - entry[0] < _STATUS_MAX_AGE]
    return max(with_leader or statuses.values(), key=lambda entry: entry[0])


def _status_fingerprint(status: ConsulStatus) -> tuple[object, ...]:
    """Return the parts of a status whose change calls for a full check."""
    services = status.services_health
    return (
        status.leader,
        dict(status.members),
        services.primary,
        [(s.name, s.desired, [(i.place, i.passing) for i in s.instances]) for s in services.services],
    )


def _merge_events(known: tuple[LoggedEvent, ...], new: list[LoggedEvent]) -> tuple[LoggedEvent, ...]:
    """Merge events without duplicates, because every manager reports the same ones."""
    by_key = {event.key: event for event in (*known, *new)}
    return tuple(sorted(by_key.values(), key=lambda event: event.order)[-_MAX_EVENTS:])
