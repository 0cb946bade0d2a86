"""Mute alerts that are silenced or concern hosts under maintenance."""

from __future__ import annotations

from collections.abc import Callable

from ..protocol import keys
from ..protocol.alerts import Condition
from ..protocol.hosts import is_active
from .cluster_state import AlertInputs


def mute_filter(cluster: AlertInputs, managers: frozenset[str], now: float) -> Callable[[Condition], bool]:
    """Return a predicate that tests whether a condition is muted at the Unix time `now`."""
    silences = [s for s in cluster.values.all(keys.SILENCES).values() if is_active(s.until, now)]
    in_maintenance = hosts_in_maintenance(cluster, now)
    dead = {host for host in managers if cluster.alive.get(host) is False}

    def is_muted(condition: Condition) -> bool:
        if keys.ALL_HOSTS in in_maintenance or condition.host in in_maintenance:
            return True
        if condition.rule == "quorum" and dead <= in_maintenance:
            return True
        return any(s.rule in ("", None, condition.rule) and s.host in ("", None, condition.host) for s in silences)

    return is_muted


def hosts_in_maintenance(cluster: AlertInputs, now: float) -> set[str]:
    """Return the hosts that are drained or paused, except overdue ones. `keys.ALL_HOSTS` means the whole cluster."""
    drains, pauses = cluster.values.all_valid(keys.DRAINS), cluster.values.all(keys.PAUSES)  # a corrupt drain mutes nothing
    drained = {host for host, drain in drains.items() if drain.silences_alerts(now)}
    return drained | {host for host, pause in pauses.items() if is_active(pause.until, now)}
