"""Mark the reports that workers have stopped renewing, so that placement, `status` and the alerts do not trust them.

A reader cannot tell from a report's timestamp, because the worker's clock may be wrong. The primary sees whether it changes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ..protocol import naming
from .placement.model import DesiredService, ObservedState

STALE_AFTER = 35.0  # seconds; a worker reports at least every 10
_BACKOFF_REASON = "its worker agent has stopped reporting"


class ReportAges:
    """Tracks for how long each worker's report has been unchanged."""

    def __init__(self) -> None:
        self._first_seen: dict[tuple[str, float], float] = {}  # (host, the report's `at`) -> monotonic time

    def stale(self, timestamps: Mapping[str, float], marked: Mapping[str, float], now: float) -> dict[str, float]:
        """Return the new value of `keys.STALE_REPORTS`.

        Args:
            timestamps: The `at` of each host's report.
            marked: The current value, which an earlier primary may have written.
            now: The monotonic time in seconds.
        """
        self._first_seen = {report: self._first_seen.get(report, now) for report in timestamps.items()}
        return {
            host: at for (host, at), seen in self._first_seen.items() if now - seen > STALE_AFTER or marked.get(host) == at
        }


def _is_movable(service: DesiredService) -> bool:
    """On the host network, stop-first is the default because of the ports, which do not conflict across hosts."""
    must_stop_first = service.exclusive or (service.in_place and not service.host_network)
    return service.count is not None and not (must_stop_first or service.host_bound or service.volumes)


def avoid_stale_hosts(
    observed: ObservedState, desired: Mapping[str, DesiredService], stale: Collection[str]
) -> ObservedState:
    """Return the state on which to plan while the worker agents of the `stale` hosts do not report.

    Their instances may still serve, but are neither checked nor stopped. A service that can move gets a backoff there, so
    its replicas stay until their replacements are up. Any other instance counts as not passing, so that a drain or an
    update does not rely on it.
    """
    movable = {name for name, service in desired.items() if _is_movable(service)}
    unverified = {
        (name, host): replace(instance, passing=False)
        for (name, host), instance in observed.instances.items()
        if host in stale and naming.service_of(name) not in movable
    }
    backoffs = {(name, host): _BACKOFF_REASON for name in movable for host in stale}
    return replace(
        observed,
        instances={**observed.instances, **unverified},
        backoffs={**observed.backoffs, **backoffs},
        stale=frozenset(stale),
    )
