"""Adapt a drill that takes down the active host of standby volumes, whose services fail over instead of waiting."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from nexus_agents.protocol.standby import StandbyHealth
from nexus_agents.protocol.timing import LAN, TimingProfile

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ..limits import DrillGuarantee
from .guarantees import Expectation

_TAKEOVER_LIMIT, _WAN_TAKEOVER_LIMIT = 45, 60  # seconds


def find_affected(standbys: Iterable[StandbyHealth], hosts: Collection[str]) -> list[StandbyHealth]:
    """Return the standbys whose active host is one of these hosts."""
    return [standby for standby in standbys if standby.record.active in hosts and standby.record.standby]


def require_accepted_loss(affected: Sequence[StandbyHealth], *, is_forced: bool) -> None:
    """Raise RefusedError if any standby would take over, unless the operator has accepted a loss of writes.

    That includes protected volumes, because no response waits for the writes of background work.
    """
    if affected and not is_forced:
        worst = min(affected, key=lambda standby: standby.protects_writes)
        raise RefusedError(
            Refusal.HOST_HAS_VOLUMES,
            f"{', '.join(worst.record.volumes)} would fail over to {worst.record.standby}, "
            f"which can lose {describe_possible_loss(worst.protects_writes)}",
            "choose another target, or use --force 'REASON' to run it anyway; nothing was injected",
        )


def describe_possible_loss(protects_writes: bool) -> str:
    """Return what a takeover can lose, as a noun phrase."""
    which = " that no response has acknowledged, such as those of background jobs" if protects_writes else ""
    return f"the last writes{which}"


def expect_takeover(expectation: Expectation, timing: TimingProfile) -> Expectation:
    """Return the expectation for a host that stays down until its services run on the standby."""
    limit = _TAKEOVER_LIMIT if timing == LAN else _WAN_TAKEOVER_LIMIT
    guarantee = DrillGuarantee(f"services with standby volumes run on their standby within {limit} s", limit)
    return replace(expectation, detection="member_failed", recovery="steady_elsewhere", guarantee=guarantee)
