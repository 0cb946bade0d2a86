"""Build the timeline of events, changes and drills."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from nexus_agents.protocol.leadership import EventKind

from ....common.formatting import format_local_time
from ....health.history import LoggedEvent
from ....session.audit.model import AuditRecord
from .state import DashboardState, DrillSummary

Lane = Literal["primary", "services", "changes", "drills"]
LANES: Mapping[Lane, str] = {"primary": "primary", "services": "services", "changes": "changes", "drills": "drills"}
SPANS = (3600.0, 6 * 3600.0, 86_400.0, 7 * 86_400.0)
_MIN_EVENTS = 12  # a time span is used only if it contains this many events
_MAX_LISTED_EVENTS = 60
_AXIS_STEPS = 240  # the axis advances in steps of 1/240 of its span, not on every render
_DRILL_COMMAND_PREFIX = "chaos."
# Commands that are not shown, because they change nothing that is running.
_IGNORED_COMMANDS = ("secrets.export", "unlock")


@dataclass(frozen=True, slots=True)
class HistoryEvent:
    """An entry in the history. `at` is a Unix time."""

    at: float
    lane: Lane
    text: str
    failed: bool = False


@dataclass(frozen=True, slots=True)
class Mark:
    """An event's mark on the time axis. `place` is its position in percent."""

    place: float
    lane: Lane
    text: str
    failed: bool


@dataclass(frozen=True, slots=True)
class Timeline:
    """The history section of the page.

    Attributes:
        begins: The Unix time at the start of the axis.
        ends: The Unix time at the end of the axis.
        ticks: (position in percent, label) pairs.
        marks: The events that fall on the axis.
        newest: The most recent events, newest first.
        failover: The last change of primary.
    """

    begins: float
    ends: float
    ticks: tuple[tuple[float, str], ...]
    marks: tuple[Mark, ...]
    newest: tuple[HistoryEvent, ...]
    failover: HistoryEvent | None


def build_timeline(state: DashboardState, now: float) -> Timeline:
    """Merge orchestrator events, audit records and drills into one timeline that ends at the Unix time `now`."""
    events = sorted(
        (*_orchestrator_events(state.events), *_audit_events(state.audit), *map(_drill_event, state.drills)),
        key=lambda e: e.at,
    )
    span = _select_span(events, now)
    ends = math.ceil(now / (span / _AXIS_STEPS)) * (span / _AXIS_STEPS)
    begins = ends - span
    on_axis = [e for e in events if begins <= e.at <= ends]
    marks = tuple(Mark(round(100 * (e.at - begins) / span, 2), e.lane, e.text, e.failed) for e in on_axis)
    failover = next((e for e in reversed(events) if e.lane == "primary"), None)
    return Timeline(
        begins, ends, tuple(_ticks(begins, span)), marks, tuple(reversed(events[-_MAX_LISTED_EVENTS:])), failover
    )


def _select_span(events: list[HistoryEvent], now: float) -> float:
    """Return the shortest span that contains `_MIN_EVENTS` events, or all events if there are fewer."""
    for span in SPANS:
        inside = sum(now - e.at <= span for e in events)
        if inside >= min(_MIN_EVENTS, len(events)):
            return span
    return SPANS[-1]


def _ticks(begins: float, span: float) -> Iterator[tuple[float, str]]:
    """Yield the position and label of the start of each quarter of the axis."""
    pattern = "%H:%M" if span <= SPANS[2] else "%a %H:%M"
    for part in range(4):
        yield 25.0 * part, format_local_time(begins + span * part / 4, pattern)


def _orchestrator_events(events: Iterable[LoggedEvent]) -> Iterator[HistoryEvent]:
    """Convert the orchestrator's events. Re-election of the same host also counts as a change of primary."""
    for event in (logged.event for logged in events):
        declined = event.kind is EventKind.PROMOTION_DECLINED
        lane: Lane = "primary" if declined or event.kind in (EventKind.ELECTED, EventKind.RESIGNED) else "services"
        yield HistoryEvent(float(event.at), lane, event.text, declined)


def _audit_events(audit: Iterable[AuditRecord]) -> Iterator[HistoryEvent]:
    """Convert audit records. Drills are skipped, because those run from this machine have their own records."""
    for record in audit:
        if record.command.startswith(_IGNORED_COMMANDS) or record.command.startswith(_DRILL_COMMAND_PREFIX):
            continue
        outcome = record.outcome or "unfinished"
        text = f"{record.operator}: {record.command}" + (f" ({outcome})" if outcome != "done" else "")
        yield HistoryEvent(record.at, "changes", text, outcome == "failed")


def _drill_event(run: DrillSummary) -> HistoryEvent:
    on = f" on {run.target}" if run.target else ""
    return HistoryEvent(run.started_at, "drills", f"{run.drill}{on}: {run.verdict}", run.verdict == "FAIL")
