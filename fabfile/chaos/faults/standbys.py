"""Adapt a drill that takes down the active host of standby volumes, whose services fail over instead of waiting."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from nexus_agents.protocol.timing import LAN, TimingProfile

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...placement.capacity import Workload
from ..limits import DrillGuarantee
from .guarantees import Expectation

_TAKEOVER_LIMIT, _WAN_TAKEOVER_LIMIT = 45, 60  # seconds


def require_accepted_loss(workload: Workload, hosts: Collection[str], *, is_forced: bool) -> None:
    """Raise RefusedError if standby volumes are active on these hosts, unless the operator has accepted a loss of writes."""
    records = [record for record in workload.standbys.values() if record.active in hosts and record.standby]
    if records and not is_forced:
        raise RefusedError(
            Refusal.HOST_HAS_VOLUMES,
            f"{', '.join(records[0].volumes)} would fail over to {records[0].standby}, which can lose the last writes",
            "choose another target, or use --force 'REASON' to run it anyway; nothing was injected",
        )


def expect_takeover(expectation: Expectation, timing: TimingProfile) -> Expectation:
    """Return the expectation for a host that stays down until its services run on the standby."""
    limit = _TAKEOVER_LIMIT if timing == LAN else _WAN_TAKEOVER_LIMIT
    guarantee = DrillGuarantee(f"services with standby volumes run on their standby within {limit} s", limit)
    return replace(expectation, detection="member_failed", recovery="steady_elsewhere", guarantee=guarantee)
