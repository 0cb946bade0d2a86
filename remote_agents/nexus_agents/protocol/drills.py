"""Define the types that manual and scheduled drills share: faults, guarantees, verdicts and the stored record."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

from .codec import LENIENT, OPTIONAL, wire
from .timing import TimingProfile

Verdict: TypeAlias = Literal["PASS", "FAIL", "UNKNOWN", "ABORTED", "SKIPPED"]
# How a measurement compares to its limit. `kept`: met; `close`: met within the error bar; `broken`: exceeded; `never`: the
# event was not observed; `free`: there is no limit; `void`: not evaluated, because the drill has no verdict.
LimitResult: TypeAlias = Literal["kept", "close", "broken", "never", "free", "void"]


@dataclass(frozen=True, slots=True)
class DrillGuarantee:
    """A drill's limits, in seconds since the fault and in failed requests. None means no limit."""

    text: str = ""
    recover_s: float | None = None
    detect_s: float | None = field(default=None, metadata=OPTIONAL)
    failed_requests: int | None = field(default=None, metadata=OPTIONAL)


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault that a host can inject unattended, because it is brief and does not affect the quorum."""

    guarantee: DrillGuarantee
    ttl: int = 60  # seconds until the host reverts it automatically
    on_service: bool = False


SCHEDULED_FAULTS: Mapping[str, ScheduledFault] = {
    "kill-service": ScheduledFault(DrillGuarantee("restarted and passing within 10 s", 10), on_service=True),
    "stop-primary": ScheduledFault(DrillGuarantee("a standby takes over within 2 s", 2)),
    "kill-primary": ScheduledFault(DrillGuarantee("a primary is active again within 5 s", 5)),
}
_HANDOVER_DRILLS = ("stop-primary", "kill-primary", "freeze-primary")


def guarantee_for(key: str, guarantee: DrillGuarantee, timing: TimingProfile) -> DrillGuarantee:
    """Return the built-in guarantee with this key as it applies under a timing profile."""
    if key not in _HANDOVER_DRILLS or not timing.handover_allowance or guarantee.recover_s is None:
        return guarantee
    limit = guarantee.recover_s + timing.handover_allowance
    return replace(guarantee, text=f"{guarantee.text} ({limit:g} s with {timing.name} timing)", recover_s=limit)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillRun:
    """The record of a scheduled drill, below `keys.DRILL_RUNS`.

    The operator reads it as one of its own records, which have the same fields and more. Fields that end in `_s` are
    seconds; `fault_at_s` and `healed_at_s` count from `began`, and `recovered_s` counts from the fault.
    """

    drill: str
    verdict: Verdict = field(default="UNKNOWN", metadata=LENIENT)
    why: str = field(default="", metadata=LENIENT)  # for display only
    began: float = 0.0  # Unix seconds
    cluster: str = ""
    target: str = ""
    hosts: tuple[str, ...] = ()
    promise: DrillGuarantee = field(default_factory=DrillGuarantee)
    recovered_s: float | None = None
    error_s: float = 0.0  # the measurement's uncertainty
    ttl_s: float = 0.0
    fault_at_s: float | None = None
    healed_at_s: float | None = None
    undo_failed: bool = field(default=False, metadata=wire(omit=True, lenient=True))  # release 0.2.0 does not write it


def compare_to_limit(measured: float | None, limit: float | None, error_s: float) -> LimitResult:
    """Compare a time with its limit, in seconds.

    Returns `free` if there is no limit, `never` if nothing was measured, and `close` if the time exceeds the limit by
    no more than `error_s`. Otherwise returns `kept` or `broken`.
    """
    if limit is None:
        return "free"
    if measured is None:
        return "never"
    if measured <= limit:
        return "kept"
    return "broken" if measured - error_s > limit else "close"
