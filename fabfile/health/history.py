"""Check the recorded actions and leadership terms of the primaries for split brain.

Actions: each action of a primary is one Consul transaction that checks its session and carries its epoch, so the Raft
index orders all actions. A history starts with an election. If older events were pruned, `from_first_election` drops
the rest of the incomplete epoch.

Leadership terms: each manager records when it considered itself the primary. It measures its lease with the monotonic
clock but records wall-clock times, so terms on two hosts are comparable only as far as their clocks agree. If a wall
clock was stepped or a machine was suspended, the record shows by how much.

A `Trace` combines both. Drills, gamedays and `inv verify --history` all check their traces with this module.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, pairwise
from typing import Any

from nexus_agents.protocol import keys, leadership
from nexus_agents.protocol.codec import to_data, try_decode
from nexus_agents.protocol.leadership import Event, EventKind
from nexus_agents.protocol.view import KvView

from ..common.formatting import format_utc, pluralize
from .guarantees import Violation

ELECTED, RESIGNED = EventKind.ELECTED, EventKind.RESIGNED
CLOCK_TOLERANCE = 0.5  # seconds by which two hosts' clocks are assumed to differ, unless a larger skew was measured
_MIN_CLOCK_STEP = 0.2  # seconds; a smaller step is within the error of reading the two clocks
_MAX_TIMESTAMP = 1e12  # larger values are invalid
_UNREADABLE = Event(text="(this event cannot be read)", host="?", session="?")


@dataclass(frozen=True, slots=True)
class LoggedEvent:
    """An event and its place in the KV store. `order` is the Raft index of the transaction that wrote it."""

    order: int
    event: Event
    key: str = ""

    def json(self) -> dict[str, Any]:
        """Return the event's stored fields and `order`."""
        return {**dict(sorted(to_data(self.event).items())), "order": self.order}


@dataclass(frozen=True, slots=True)
class PrimaryAction:
    """One action of a primary.

    Attributes:
        order: The Raft index.
        at: The time by the primary's clock, in Unix seconds.
        holder: The primary's host name.
        kind: The event kind, such as `elected` or `resigned`.
    """

    order: int
    at: float
    epoch: int
    holder: str
    session: str
    kind: str

    def __str__(self) -> str:
        return f"{self.kind} by {self.holder} (epoch {self.epoch}, index {self.order})"


def parse_actions(events: Iterable[LoggedEvent]) -> tuple[PrimaryAction, ...]:
    """Return the actions that the events record, in commit order."""
    ordered = ((logged.order, logged.event) for logged in events)
    return _sort_actions(PrimaryAction(order, float(e.at), e.epoch, e.host, e.session, str(e.kind)) for order, e in ordered)


def parse_events(values: KvView, skip: Container[str] = ()) -> list[LoggedEvent]:
    """Return the entries of the event log in the order of their creation, except those with the keys in `skip`.

    A damaged entry becomes a placeholder in epoch 0, so that the others stay readable and the history check reports it.
    """
    new = (key for key in values.keys_of(keys.EVENTS).values() if key not in skip)
    events = (LoggedEvent(values.entry(key).create_index, values.get(key) or _UNREADABLE, str(key)) for key in new)
    return sorted(events, key=lambda event: event.order)


def from_first_election(actions: Sequence[PrimaryAction]) -> tuple[PrimaryAction, ...]:
    """Drop the actions before the first election. Old events are pruned, so the log may start in the middle of an epoch."""
    history = _sort_actions(actions)
    first = next((n for n, action in enumerate(history) if action.kind == ELECTED), len(history))
    return history[first:]


def find_action_violations(actions: Sequence[PrimaryAction], clock_error: float = 0.5) -> tuple[Violation, ...]:
    """Return the violations of P1, P3 and P5 in the actions. `clock_error` is the allowed clock skew in seconds."""
    history = _sort_actions(actions)
    epochs: dict[int, list[PrimaryAction]] = {}
    for action in history:
        epochs.setdefault(action.epoch, []).append(action)
    elections = [a for a in history if a.kind == ELECTED]
    return (
        *(violation for _, epoch_actions in sorted(epochs.items()) for violation in _epoch_violations(epoch_actions)),
        *_order_violations(elections),
        *(violation for action in history for violation in _overlap_violations(action, elections, clock_error)),
    )


def _sort_actions(actions: Iterable[PrimaryAction]) -> tuple[PrimaryAction, ...]:
    """Sort by Raft index. Within one transaction, an election comes first and a resignation last."""
    return tuple(sorted(actions, key=lambda a: (a.order, a.kind != ELECTED, a.kind == RESIGNED, a.epoch, a.at)))


def _epoch_violations(actions: Sequence[PrimaryAction]) -> Iterator[Violation]:
    """Check the sorted actions of one epoch.

    An epoch has one holder and one session. It starts with its only election, and a resignation must be the last action.
    """
    first = actions[0]
    for action in actions[1:]:
        if action.holder != first.holder:
            yield Violation("P3", f"two holders in epoch {first.epoch}: {first} and {action}")
            break
    for action in actions[1:]:
        if action.holder == first.holder and action.session != first.session:
            yield Violation(
                "P3", f"two sessions in epoch {first.epoch}: {first.session} of {first}, {action.session} of {action}"
            )
            break
    elected = [a for a in actions if a.kind == ELECTED]
    if first.kind != ELECTED:
        yield Violation("P1", f"epoch {first.epoch} does not start with an election: {first}")
    if len(elected) > 1:
        yield Violation("P3", f"epoch {first.epoch} has {len(elected)} elections: {', '.join(map(str, elected))}")
    resigned: dict[str, PrimaryAction] = {}
    for action in actions:
        if action.holder in resigned:
            yield Violation("P1", f"action after the primary resigned: {action} after {resigned[action.holder]}")
        elif action.kind == RESIGNED:
            resigned[action.holder] = action


def _order_violations(elections: Sequence[PrimaryAction]) -> Iterator[Violation]:
    """Check that each election has a higher epoch than the previous one."""
    for before, after in pairwise(elections):
        if after.epoch <= before.epoch:
            yield Violation("P3", f"the epoch did not increase: {after} follows {before}")


def _overlap_violations(
    action: PrimaryAction, elections: Sequence[PrimaryAction], clock_error: float
) -> Iterator[Violation]:
    """Check that `action` precedes the first election of a newer epoch, both in commit order and by the clocks."""
    newer = [e for e in elections if e.epoch > action.epoch]
    if not newer:
        return
    first = min(newer, key=lambda e: e.order)
    if action.order >= first.order:
        yield Violation("P1", f"action from an older epoch: {action} after {first}")
    by_clock = min(newer, key=lambda e: e.at)
    overlap = action.at - by_clock.at
    if overlap > clock_error:
        before = f"{by_clock} at {by_clock.at:.3f}"
        yield Violation("P5", f"two primaries at once: {action} at {action.at:.3f}, {overlap:.3f} s later than {before}")


@dataclass(frozen=True, slots=True)
class LeadershipTerm:
    """The period in which a manager considered itself the primary of one epoch.

    Attributes:
        since: The start by the host's wall clock, in Unix seconds.
        until: The end by the same clock. If `ended` is empty, this is when the lease expires.
        ended: Why the term ended. Empty if it is still running or the host lost power.
        step: The seconds by which the host's wall clock has been stepped since. A stopped clock also appears as a step.
    """

    host: str
    epoch: int
    session: str
    since: float
    until: float
    ended: str = ""
    step: float = 0.0

    def __str__(self) -> str:
        return f"{self.host} (epoch {self.epoch}, {self.since:.3f} to {self.until:.3f})"


@dataclass(frozen=True, slots=True)
class TermLog:
    """The leadership terms that one host has recorded.

    Attributes:
        now: The host's clock when the log was read, in Unix seconds.
        error: Why the log is missing or incomplete, or empty.
    """

    now: float
    terms: tuple[LeadershipTerm, ...] = ()
    error: str = ""


def parse_term_log(host: str, output: str) -> TermLog:
    """Parse the output of `leadership-terms.sh`. A missing or corrupt log sets `error`; its valid lines are still used."""
    clocks: dict[str, float] = {}
    terms, invalid_lines, is_missing = [], 0, False
    for line in output.splitlines():
        prefix, _, rest = line.partition(" ")
        if prefix in ("now", "up"):
            clocks[prefix] = _parse_number(rest)
        elif line == "none":
            is_missing = True
        elif line.strip():
            term = _parse_term(host, line, clocks)
            terms += [term] if term else []
            invalid_lines += term is None
    error = "no leadership log: its orchestrator has not started (inv doctor)" if is_missing else ""
    if invalid_lines:
        error = f"{pluralize(invalid_lines, 'line')} of its leadership log cannot be read"
    return TermLog(clocks.get("now", 0.0), tuple(sorted(terms, key=lambda b: (b.epoch, b.since))), error)


def _parse_number(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        return 0.0
    return value if abs(value) < _MAX_TIMESTAMP else 0.0


def _parse_term(host: str, line: str, clocks: dict[str, float]) -> LeadershipTerm | None:
    term = try_decode(leadership.LeadershipTerm, line)
    if term is None or term.epoch < 0:
        return None
    if any(abs(number) >= _MAX_TIMESTAMP for number in (term.epoch, term.since, term.until, term.clock_origin)):
        return None
    step = _clock_step(term.until, term.clock_origin, clocks)
    return LeadershipTerm(host, term.epoch, term.session, float(term.since), float(term.until), term.end_reason, step)


def _clock_step(until: float, clock_origin: float, clocks: dict[str, float]) -> float:
    """Return how far the wall clock has moved against the monotonic clock, or 0 for a term from an earlier boot."""
    if not {"now", "up"} <= clocks.keys():
        return 0.0
    booted_at = clocks["now"] - clocks["up"]
    step = abs(booted_at - clock_origin)
    return round(step, 3) if step > _MIN_CLOCK_STEP and until >= booted_at else 0.0


def find_term_violations(terms: Sequence[LeadershipTerm], clock_error: float) -> Iterator[Violation]:
    """Yield the violations of P3 and P5 in the terms. `clock_error` is the allowed clock skew in seconds."""
    for a, b in combinations(sorted(terms, key=lambda b: (b.epoch, b.since)), 2):
        if a.epoch == b.epoch and (a.host, a.session, a.since) != (b.host, b.session, b.since):
            yield Violation("P3", f"epoch {a.epoch} was used twice: {a} and {b}")
        overlap = min(a.until, b.until) - max(a.since, b.since)
        if a.host != b.host and overlap > clock_error + a.step + b.step:
            yield Violation("P5", f"two leadership terms overlap by {overlap:.3f} s: {a} and {b}")


def describe_clock_steps(terms: Iterable[LeadershipTerm]) -> tuple[str, ...]:
    """Describe the largest clock step of each host. Its recorded times are uncertain by that amount."""
    largest: dict[str, float] = {}
    for term in terms:
        if term.step:
            largest[term.host] = max(largest.get(term.host, 0.0), term.step)
    return tuple(f"the clock of {host} was stepped or stopped by {step:.1f} s" for host, step in sorted(largest.items()))


@dataclass(frozen=True, slots=True)
class Trace:
    """The recorded history of a cluster's primaries.

    Attributes:
        actions: The actions in commit order, starting with an election.
        terms: The leadership terms, sorted by epoch.
        missing: One message for each log that could not be read.
        notes: Caveats about the accuracy of the times.
        clock_error: The allowed clock skew in seconds.
    """

    actions: tuple[PrimaryAction, ...] = ()
    terms: tuple[LeadershipTerm, ...] = ()
    missing: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    clock_error: float = CLOCK_TOLERANCE

    @property
    def elections(self) -> tuple[PrimaryAction, ...]:
        return tuple(a for a in self.actions if a.kind == ELECTED)

    @property
    def counts(self) -> str:
        """A summary such as `12 actions in 3 epochs, 3 terms of 2 managers`."""
        epochs, hosts = len({a.epoch for a in self.actions}), len({b.host for b in self.terms})
        actions = f"{pluralize(len(self.actions), 'action')} in {pluralize(epochs, 'epoch')}"
        return f"{actions}, {pluralize(len(self.terms), 'term')} of {pluralize(hosts, 'manager')}"

    @property
    def start_note(self) -> str:
        """Where the history starts, or empty if it starts at the first epoch. Only the newest 500 events are retained."""
        if not self.actions:
            return "no election is recorded"
        first = self.actions[0]
        return f"recorded since epoch {first.epoch}, {format_utc(first.at)}" if first.epoch > 1 else ""

    def violations(self) -> tuple[Violation, ...]:
        """Return all violations of the guarantees."""
        return (
            *find_action_violations(self.actions, self.clock_error),
            *find_term_violations(self.terms, self.clock_error),
            *self._reused_epochs(),
        )

    def _reused_epochs(self) -> Iterator[Violation]:
        """Find epochs reused after a snapshot restore, which rolls back Consul's events but not the managers' logs."""
        elected = {action.epoch: action for action in self.elections}
        for term in self.terms:
            action = elected.get(term.epoch)
            if action and (action.holder, action.session) != (term.host, term.session):
                yield Violation("P3", f"epoch {term.epoch} was used twice: {term} and {action}")

    def since_epoch(self, epoch: int) -> Trace:
        """Return the trace from the election of `epoch` on. Older terms that extend past it are retained as evidence."""
        actions = from_first_election([a for a in self.actions if a.epoch >= epoch])
        first = next((a.at for a in actions), float("inf"))
        terms = tuple(b for b in self.terms if b.epoch >= epoch or b.until >= first)
        return replace(self, actions=actions, terms=terms)


def build_trace(
    actions: Sequence[PrimaryAction], logs: Iterable[tuple[str, TermLog, float]], errors: Iterable[str]
) -> Trace:
    """Combine the actions and the managers' leadership logs into a trace.

    Args:
        actions: All retained actions.
        logs: (host name, its log, the operator's clock when it was read in Unix seconds) for each manager.
        errors: One message for each manager whose log could not be fetched.
    """
    logs = list(logs)
    missing = [*errors, *(f"{host}: {log.error}" for host, log, _ in logs if log.error)]
    terms = sorted((b for _, log, _ in logs for b in log.terms), key=lambda b: (b.epoch, b.since))
    offsets = [log.now - at for _, log, at in logs]
    skew = max(offsets) - min(offsets) if offsets else 0.0
    clock_error = CLOCK_TOLERANCE if skew <= CLOCK_TOLERANCE else round(CLOCK_TOLERANCE + skew, 1)
    notes = list(describe_clock_steps(terms))
    if clock_error > CLOCK_TOLERANCE:
        notes.append(f"the managers' clocks are {skew:.1f} s apart, so an overlap below {clock_error:.1f} s is undetectable")
    return Trace(from_first_election(actions), tuple(terms), tuple(missing), tuple(notes), clock_error)


def merge_traces(traces: Iterable[Trace]) -> Trace:
    """Merge overlapping traces, such as those of a gameday's drills, without duplicating actions or terms."""
    actions: dict[tuple[int, int, str, str], PrimaryAction] = {}
    terms: dict[tuple[str, int, str, float], LeadershipTerm] = {}
    missing, notes = dict[str, None](), dict[str, None]()
    clock_error = CLOCK_TOLERANCE
    for trace in traces:
        actions |= {(a.order, a.epoch, a.holder, f"{a.kind} {a.at}"): a for a in trace.actions}
        for term in trace.terms:  # prefer a record of the term's end, and otherwise the latest record
            key = (term.host, term.epoch, term.session, term.since)
            terms[key] = terms[key] if key in terms and terms[key].ended and not term.ended else term
        missing |= dict.fromkeys(trace.missing)
        notes |= dict.fromkeys(trace.notes)
        clock_error = max(clock_error, trace.clock_error)
    in_order = from_first_election(list(actions.values()))
    by_epoch = sorted(terms.values(), key=lambda b: (b.epoch, b.since))
    return Trace(in_order, tuple(by_epoch), tuple(missing), tuple(notes), clock_error)
