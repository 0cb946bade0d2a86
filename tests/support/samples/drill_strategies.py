"""Hypothesis strategies for drill records."""

from __future__ import annotations

from hypothesis import settings
from hypothesis import strategies as st

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.record import (
    VERDICTS,
    DrillRecord,
    EventKind,
    PrimaryChange,
    RequestStats,
    Sample,
    TimelineEvent,
)
from fabfile.health.history import LeadershipTerm, PrimaryAction, Trace
from nexus_agents.protocol.codec import MAX_TIMESTAMP
from nexus_agents.protocol.objective import Objective

TEXT = st.text(max_size=40)  # with control characters; a lone surrogate is in `drill_records.HOSTILE`
NUMBER = st.floats(-1e12, 1e12, allow_nan=False)
SHORT_DURATION = st.floats(0, 700, allow_nan=False).map(lambda v: round(v, 2))
COUNT = st.integers(0, 10**12)


def examples(count: int) -> int:
    """Scale `count` down with the Hypothesis profile, because records are slow to generate and render."""
    return count * settings().max_examples // 400


def maybe(strategy: st.SearchStrategy[object]) -> st.SearchStrategy[object]:
    return st.none() | strategy


type Numbers = st.SearchStrategy[float]


def traces(number: Numbers) -> st.SearchStrategy[Trace]:
    action = st.builds(PrimaryAction, COUNT, number, COUNT, TEXT, TEXT, TEXT)
    term = st.builds(LeadershipTerm, TEXT, COUNT, TEXT, number, number, TEXT, number)
    notes = st.lists(TEXT, max_size=2).map(tuple)
    return st.builds(
        Trace, st.lists(action, max_size=3).map(tuple), st.lists(term, max_size=3).map(tuple), notes, notes, number
    )


def records(number: Numbers = NUMBER, sample: Numbers = NUMBER) -> st.SearchStrategy[DrillRecord]:
    return st.builds(
        DrillRecord,
        drill=TEXT,
        verdict=st.sampled_from(VERDICTS),
        started_at=st.floats(0, MAX_TIMESTAMP, exclude_max=True),
        target=TEXT,
        hosts=st.lists(TEXT, max_size=3).map(tuple),
        cluster=TEXT,
        message=TEXT,
        guarantee=st.builds(DrillGuarantee, TEXT, maybe(number), maybe(number), maybe(COUNT)),
        detected_s=maybe(number),
        recovered_s=maybe(number),
        error_s=number,
        ttl_s=number,
        fault_at_s=maybe(number),
        healed_at_s=maybe(number),
        requests=st.builds(RequestStats, COUNT, COUNT, COUNT, *[maybe(number)] * 5),
        primaries=st.lists(st.builds(PrimaryChange, TEXT, COUNT, number), max_size=5).map(tuple),
        leadership_violations=maybe(st.lists(TEXT, max_size=3).map(tuple)),
        timeline=st.lists(st.builds(TimelineEvent, number, st.from_type(EventKind), TEXT), max_size=8).map(tuple),
        samples=st.lists(st.builds(Sample, sample, sample.map(abs), st.booleans()), max_size=60).map(tuple),
        force_reason=maybe(TEXT),
        version=TEXT,
        since_undo=st.booleans(),
        trace=maybe(traces(number)),
        reconnects=COUNT,
        connection_lost=st.booleans(),
        objective=maybe(st.builds(Objective, maybe(number), maybe(number))),
    )
