"""Choose the host that sends the no-leader alert.

Without a Consul leader the hosts cannot coordinate, so each one decides alone, by rules that limit duplicates. Gossip
still works without the managers. The first live host sends the alert immediately. The second sends it after
`BACKUP_SENDER_DELAY`, because it cannot know whether the first succeeded. The others never send it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ..protocol.alerts import Condition

ISOLATED_DELAY = 120.0  # seconds; a host that sees no other host is probably the one that is partitioned
BACKUP_SENDER_DELAY = 900.0  # seconds
MAINTENANCE_GRACE = 600.0  # seconds that managers under maintenance may be down, for example to reboot


def send_delay(host: str, order: Sequence[str], alive: Mapping[str, bool]) -> float | None:
    """Return how many seconds beyond the rule's threshold `host` waits before it sends the alert, or None for never.

    Args:
        order: All hosts, managers first.
        alive: Each host's gossip status. Empty if the local Consul agent is unreachable.
    """
    candidates = [name for name in order if name == host or alive.get(name, not alive)]
    position = candidates.index(host) if host in candidates else len(candidates)
    if position > 1:
        return None
    isolation_delay = ISOLATED_DELAY if len(order) > 1 and (not alive or candidates == [host]) else 0.0
    return isolation_delay + position * BACKUP_SENDER_DELAY


def is_isolated(host: str, alive: Mapping[str, bool]) -> bool:
    """Return whether `host` sees no other live host. `alive` is empty if its Consul agent is unreachable."""
    return not any(is_alive for name, is_alive in alive.items() if name != host)


def maintenance_grace(managers: Sequence[str], alive: Mapping[str, bool], in_maintenance: Collection[str]) -> float:
    """Return the extra seconds to wait if the quorum was lost only because managers are under maintenance."""
    dead = [name for name in managers if not alive.get(name, False)]
    return (
        MAINTENANCE_GRACE
        if alive and 2 * len(dead) >= len(managers) and all(name in in_maintenance for name in dead)
        else 0.0
    )


def no_leader_condition(
    host: str, managers: Sequence[str], alive: Mapping[str, bool], min_duration: float, started_at: float
) -> Condition:
    """Build the no-leader condition from the point of view of `host`.

    Args:
        alive: Each host's gossip status. Empty if the local Consul agent is unreachable.
        min_duration: Seconds that the condition must hold before it is reported.
        started_at: The Unix time at which the leader was last seen.
    """
    dead, living = [name for name in managers if not alive.get(name, False)], [name for name in alive if alive[name]]
    if not alive:
        text = f"{host} has lost contact with the cluster: its Consul agent is unreachable"
    elif living == [host]:
        text = f"{host} cannot reach any other host in the cluster"
    else:
        reason = f"cannot reach {', '.join(dead)}" if dead else "the managers have no quorum"
        text = f"the cluster has no leader: {reason} (as seen from {host})"
    return Condition(
        id="no_leader",
        rule="no_primary",
        text=text,
        resolved_text=f"{host} can reach the cluster's leader again",
        action="services keep running where they are; nothing is scheduled or moved to another host",
        next_command="nexus status; nexus help docs/runbook/lost-quorum.md",
        min_duration=min_duration,
        started_at=started_at,
        urgent=True,
    )
