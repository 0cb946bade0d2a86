"""The limits that a drill checks, and the comparison of a measurement with its limit."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from nexus_agents.protocol.timing import WAN, TimingProfile

Verdict = Literal["PASS", "FAIL", "UNKNOWN", "ABORTED", "SKIPPED"]
# How a measurement compares to its limit. `close`: met within the error bar; `never`: the event was not observed;
# `unevaluated`: the drill has no verdict.
LimitResult = Literal["met", "close", "violated", "never", "unlimited", "unevaluated"]


@dataclass(frozen=True, slots=True)
class DrillGuarantee:
    """A drill's limits, in seconds since the fault and in failed requests. None means no limit."""

    text: str = ""
    recover_s: float | None = None
    detect_s: float | None = None
    failed_requests: int | None = None


_HANDOVER_DRILLS = ("stop-primary", "kill-primary", "freeze-primary")
_WAN_ALLOWANCES = {"kill-database": 15.0}  # seconds; an election and a promotion take many round trips


def guarantee_for(key: str, guarantee: DrillGuarantee, timing: TimingProfile) -> DrillGuarantee:
    """Return the built-in guarantee with this key as it applies under a timing profile."""
    wan_allowance = _WAN_ALLOWANCES.get(key, 0.0) if timing == WAN else 0.0
    allowance = timing.handover_allowance if key in _HANDOVER_DRILLS else wan_allowance
    if not allowance or guarantee.recover_s is None:
        return guarantee
    limit = guarantee.recover_s + allowance
    return replace(guarantee, text=f"{guarantee.text} ({limit:g} s with {timing.name} timing)", recover_s=limit)


def compare_to_limit(measured: float | None, limit: float | None, error_s: float) -> LimitResult:
    """Compare a time with its limit, in seconds.

    Returns `unlimited` if there is no limit, `never` if nothing was measured, and `close` if the time exceeds the limit by
    no more than `error_s`. Otherwise returns `met` or `violated`.
    """
    if limit is None:
        return "unlimited"
    if measured is None:
        return "never"
    if measured <= limit:
        return "met"
    return "violated" if measured - error_s > limit else "close"
