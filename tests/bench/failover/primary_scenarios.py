"""Fault scenarios of the primary.

Each injects a fault, measures the time until another manager acts, reverts the fault and checks the recorded history.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from fabfile.common.errors import NexusError
from fabfile.health.primary import promote_manager
from fabfile.health.queries import fetch_consul_status
from fabfile.lab.compose import NODES
from tests.bench.failover.expectations import MAIN
from tests.bench.failover.scenarios import Measurement, Scenario
from tests.bench.lab.cluster import LabCluster, history_violations, last_election
from tests.bench.lab.watcher import Lock, seconds_until

LIMIT = 60.0  # seconds after which the result is "never"
QUIET_TIME = 5.0  # seconds after the fault is reverted in which the resumed old primary must not act
AFTER_HANDOVER = 11.0  # seconds; a primary that has handed over cannot be elected for 10 s
_UNIT = "nexus-orchestrator"
Action = Callable[[LabCluster, str], None]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that lasts at least `hold` seconds. If `hold` is above 0, the old primary must not act afterwards."""

    inject: Action
    undo: Action
    hold: float = 0.0


def _run(script: str) -> Action:
    def action(lab: LabCluster, host: str) -> None:
        lab.run(host, script)

    return action


def _undo(script: str) -> Action:
    return lambda lab, host: lab.undo(host, script)


def _partition(lab: LabCluster, host: str) -> None:
    """Drop all packets between this host and the other managers. SSH is unaffected, as it comes from another address."""
    peers = ", ".join(n.cluster for n in NODES if n.name in lab.managers and n.name != host)
    lab.run(
        host,
        f"""nft -f - <<'END'
table inet cut {{
  chain i {{ type filter hook input priority -200; ip saddr {{ {peers} }} drop; }}
  chain o {{ type filter hook output priority -200; ip daddr {{ {peers} }} drop; }}
}}
END""",
    )


def _freeze(seconds: float) -> Fault:
    return Fault(_run(f"systemctl kill -s STOP {_UNIT}"), _undo(f"systemctl kill -s CONT {_UNIT} || true"), seconds)


FAULTS: Mapping[str, Fault] = {
    # --no-block, because the standby takes over before the process has exited.
    "stop": Fault(_run(f"systemctl stop --no-block {_UNIT}"), _undo(f"systemctl stop {_UNIT}; systemctl start {_UNIT}")),
    "kill": Fault(_run(f"systemctl kill -s KILL {_UNIT}"), _undo(f"systemctl start {_UNIT}")),
    "freeze": _freeze(30),
    "wake": _freeze(12),
    "primary-off": Fault(lambda lab, host: lab.power_off(host), lambda lab, host: lab.power_on(host)),
    "cut-off": Fault(_partition, _undo("nft delete table inet cut 2>/dev/null || true"), 15),
}


def move_primary(lab: LabCluster, to_leader: bool) -> None:
    """Hand over the primary role if necessary, so that its host is the Raft leader exactly if `to_leader` is set."""
    status = fetch_consul_status(lab.session.managers)
    if status.leader is None:
        raise NexusError("there is no Raft leader")
    candidates = [status.leader] if to_leader else [name for name in lab.managers if name != status.leader]
    if status.services_health.primary not in candidates:
        promote_manager(lab.session, candidates[0])
        time.sleep(AFTER_HANDOVER)


def takeover(fault: Fault) -> Scenario:
    """Return a scenario that injects `fault` into the primary and times the takeover."""

    def scenario(lab: LabCluster) -> Measurement:
        host, epoch = lab.watcher().lock()
        since, watcher = last_election(lab.primary_actions()), lab.watcher(host)
        newer_locks: list[Lock] = []

        def standby_acts() -> bool:
            """Check for a newer epoch. One transaction acquires the lock and performs the epoch's first action."""
            if (lock := watcher.lock())[1] > epoch:
                newer_locks.append(lock)
            return bool(newer_locks)

        started = time.monotonic()
        try:
            fault.inject(lab, host)
            seconds = seconds_until({MAIN: standby_acts}, started, LIMIT)
            time.sleep(max(0.0, fault.hold - (time.monotonic() - started)))
        finally:
            fault.undo(lab, host)
        time.sleep(QUIET_TIME if fault.hold else 0)
        return Measurement(seconds, late_errors=lambda: _late_errors(lab, since, newer_locks, bool(fault.hold)))

    return scenario


def _late_errors(lab: LabCluster, since: int, newer_locks: list[Lock], must_be_stable: bool) -> list[str]:
    errors = history_violations(lab.primary_actions(), since)
    if must_be_stable and newer_locks and (lock := lab.watcher().lock()) != newer_locks[0]:
        errors.append(f"the primary changed after the fault was reverted: {_format(newer_locks[0])}, then {_format(lock)}")
    return errors


def _format(lock: Lock) -> str:
    return f"{lock[0] or 'none'} (epoch {lock[1]})"


def handover(lab: LabCluster) -> Measurement:
    """Time a promotion as `inv host.promote` requests it, observed through the third manager."""
    host, epoch = lab.watcher().lock()
    successor = next(name for name in lab.managers if name != host)
    since, watcher = last_election(lab.primary_actions()), lab.watcher(host, successor)
    started = time.monotonic()
    try:
        watcher.promote(successor)
        seconds = seconds_until({MAIN: lambda: (lock := watcher.lock())[0] == successor and lock[1] > epoch}, started, LIMIT)
    finally:
        if watcher.lock()[0] != successor:  # otherwise the new primary deletes the request itself
            watcher.forget_promotion()
    return Measurement(seconds, late_errors=lambda: history_violations(lab.primary_actions(), since))
