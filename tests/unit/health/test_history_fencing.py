"""The fencing checks on the recorded history of primary actions."""

from __future__ import annotations

import json
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.health.history import ELECTED, RESIGNED, LoggedEvent, PrimaryAction, parse_actions
from nexus_agents.protocol.leadership import Event, EventKind
from tests.support.kv_views import logged_event
from tests.support.primary_history import check_history


def history(*lines: str) -> list[PrimaryAction]:
    """Build actions from `epoch holder kind at` lines in commit order, with one session per holder and epoch."""
    actions = []
    for number, line in enumerate(lines):
        epoch, holder, kind, at = line.split()
        actions.append(PrimaryAction(100 + number, float(at), int(epoch), holder, f"s-{holder}-{epoch}", kind))
    return actions


CONSISTENT = history(
    "1 m1 elected 10",
    "1 m1 place 11",
    "1 m1 place 11.2",
    "1 m1 resigned 20",
    "2 m2 elected 20.1",
    "2 m2 remove 25",
    "5 m1 elected 40",
    "5 m1 place 41",
    "5 m1 resigned 50",
    "6 m1 elected 60",
    "7 m3 elected 59.7",
    "7 m3 place 70",
    "7 m3 replace 71",
)


def test_empty_history_and_valid_failovers_have_no_findings() -> None:
    """Covers clean stops, crashes, a returning holder, skipped epochs and slight clock skew."""
    assert check_history([]) == ()
    assert check_history(CONSISTENT) == ()


def test_actions_are_ordered_by_index_not_list_position() -> None:
    assert check_history(CONSISTENT[::-1]) == ()


def test_actions_in_one_transaction_may_share_index() -> None:
    actions = [replace(a, order=1 if a.order < 102 else 2, at=10.0) for a in CONSISTENT[:4]]
    assert check_history(actions) == ()
    assert check_history(actions[::-1]) == ()


INCONSISTENT = {
    "two holders": (
        history("1 m1 elected 10", "1 m1 place 11", "1 m2 place 12"),
        ["two holders in epoch 1: elected by m1 (epoch 1, index 100) and place by m2 (epoch 1, index 102)"],
    ),
    "stale action": (
        history("1 m1 elected 10", "2 m2 elected 20", "1 m1 place 19", "2 m2 place 21"),
        ["action from an older epoch: place by m1 (epoch 1, index 102) after elected by m2 (epoch 2, index 101)"],
    ),
    "action before election": (
        history("1 m1 elected 10", "2 m2 place 20", "2 m2 elected 21"),
        ["epoch 2 does not start with an election: place by m2 (epoch 2, index 101)"],
    ),
    "never elected": (
        history("1 m1 elected 10", "2 m2 place 20"),
        ["epoch 2 does not start with an election: place by m2 (epoch 2, index 101)"],
    ),
    "elected twice": (
        history("1 m1 elected 10", "1 m1 elected 11"),
        [
            "epoch 1 has 2 elections: elected by m1 (epoch 1, index 100), elected by m1 (epoch 1, index 101)",
            "the epoch did not increase: elected by m1 (epoch 1, index 101) follows elected by m1 (epoch 1, index 100)",
        ],
    ),
    "epoch decreases": (
        history("4 m1 elected 10", "3 m2 elected 20"),
        [
            "the epoch did not increase: elected by m2 (epoch 3, index 101) follows elected by m1 (epoch 4, index 100)",
            "action from an older epoch: elected by m2 (epoch 3, index 101) after elected by m1 (epoch 4, index 100)",
            "two primaries at once: elected by m2 (epoch 3, index 101) at 20.000, 10.000 s later than "
            "elected by m1 (epoch 4, index 100) at 10.000",
        ],
    ),
    "action after resignation": (
        history("1 m1 elected 10", "1 m1 resigned 11", "1 m1 place 12"),
        ["action after the primary resigned: place by m1 (epoch 1, index 102) after resigned by m1 (epoch 1, index 101)"],
    ),
    "resigned twice": (
        history("1 m1 elected 10", "1 m1 resigned 11", "1 m1 resigned 12"),
        ["action after the primary resigned: resigned by m1 (epoch 1, index 102) after resigned by m1 (epoch 1, index 101)"],
    ),
    "overlap in time": (
        history("1 m1 elected 10", "1 m1 place 20.6", "2 m2 elected 20"),
        [
            "two primaries at once: place by m1 (epoch 1, index 101) at 20.600, 0.600 s later than "
            "elected by m2 (epoch 2, index 102) at 20.000"
        ],
    ),
    "overlap two epochs later": (
        history("1 m1 elected 10", "1 m1 place 31", "2 m2 elected 40", "3 m3 elected 30"),
        [
            "two primaries at once: place by m1 (epoch 1, index 101) at 31.000, 1.000 s later than "
            "elected by m3 (epoch 3, index 103) at 30.000",
            "two primaries at once: elected by m2 (epoch 2, index 102) at 40.000, 10.000 s later than "
            "elected by m3 (epoch 3, index 103) at 30.000",
        ],
    ),
    "session changed": (
        [*history("1 m1 elected 10"), PrimaryAction(101, 11.0, 1, "m1", "other", "place")],
        ["two sessions in epoch 1: s-m1-1 of elected by m1 (epoch 1, index 100), other of place by m1 (epoch 1, index 101)"],
    ),
    "two epochs in one transaction": (
        [PrimaryAction(7, 10.0, 1, "m1", "a", ELECTED), PrimaryAction(7, 10.0, 2, "m2", "b", ELECTED)],
        ["action from an older epoch: elected by m1 (epoch 1, index 7) after elected by m2 (epoch 2, index 7)"],
    ),
}


@pytest.mark.parametrize("name", INCONSISTENT)
def test_inconsistent_history_yields_exact_findings(name: str) -> None:
    actions, findings = INCONSISTENT[name]
    assert list(check_history(actions)) == findings
    assert list(check_history(actions[::-1])) == findings


def test_overlap_within_clock_error_is_tolerated() -> None:
    actions = history("1 m1 elected 10", "1 m1 place 20.5", "2 m2 elected 20")
    assert check_history(actions) == ()
    assert len(check_history(actions, clock_error=0.4)) == 1
    assert check_history(INCONSISTENT["overlap in time"][0], clock_error=1.0) == ()


def test_parse_actions_sorts_events_by_index() -> None:
    event = Event(at=5, epoch=2, host="m1", session="s", kind=EventKind.PLACE, text="x", target="w")
    actions = parse_actions([LoggedEvent(9, event), LoggedEvent(4, replace(event, kind=ELECTED))])
    assert actions == (PrimaryAction(4, 5.0, 2, "m1", "s", ELECTED), PrimaryAction(9, 5.0, 2, "m1", "s", "place"))
    assert parse_actions([]) == ()


def test_malformed_events_fail_the_check() -> None:
    """A history with gaps cannot prove consistency."""
    event = {"at": 5.0, "epoch": 2, "host": "m1", "session": "s", "kind": "place", "text": "x"}
    election = logged_event(4, json.dumps({**event, "kind": "elected"}))
    cases = (event, {**event, "epoch": "2"}, {k: v for k, v in event.items() if k != "session"})
    results = [check_history(parse_actions([election, logged_event(9, json.dumps(case))])) for case in cases]
    assert [bool(findings) for findings in results] == [False, True, True]


@st.composite
def consistent_histories(draw: st.DrawFn) -> list[PrimaryAction]:
    """Generate consecutive primaries. Each is elected, acts, and may resign."""
    actions: list[PrimaryAction] = []
    order, at, epoch = draw(st.integers(0, 50)), draw(st.floats(1e9, 2e9)), draw(st.integers(0, 5))
    for number in range(draw(st.integers(1, 6))):
        epoch += draw(st.integers(1, 3))
        holder = draw(st.sampled_from(["m1", "m2", "m3"]))
        kinds = [ELECTED, *draw(st.lists(st.sampled_from(["place", "remove", "scale"]), max_size=4))]
        for kind in [*kinds, *([RESIGNED] if draw(st.booleans()) else [])]:
            order += draw(st.integers(1, 9))
            at += draw(st.floats(0.01, 5))
            actions.append(PrimaryAction(order, at + draw(st.floats(-0.2, 0.2)), epoch, holder, f"s{number}", kind))
    return actions


@given(consistent_histories(), st.randoms())
def test_consistent_history_passes_in_any_order(actions: list[PrimaryAction], rng: Random) -> None:
    assert check_history(actions) == ()
    rng.shuffle(actions)
    assert check_history(actions) == ()


MUTATIONS = ["holder", "session", "late", "drop election", "elected twice", "same epoch", "after resigning", "clock"]


@given(consistent_histories(), st.data())
def test_every_mutated_history_fails(actions: list[PrimaryAction], data: st.DataObject) -> None:
    mutation = data.draw(st.sampled_from(MUTATIONS))
    index = data.draw(st.integers(0, len(actions) - 1))
    action, last = actions[index], actions[-1]
    if mutation == "holder":
        actions.insert(index + 1, replace(action, kind="place", holder="intruder"))
    elif mutation == "session":
        actions.insert(index + 1, replace(action, kind="place", session="other"))
    elif mutation == "late":
        actions += [
            replace(last, order=last.order + 1, epoch=last.epoch + 1, kind=ELECTED),
            replace(action, order=last.order + 2, kind="place"),
        ]
    elif mutation == "drop election":
        actions = [*actions, replace(last, order=last.order + 1, epoch=last.epoch + 1, kind="place")]
    elif mutation == "elected twice":
        actions.append(replace(action, order=last.order + 1, kind=ELECTED))
    elif mutation == "same epoch":
        actions.append(replace(last, order=last.order + 1, holder="other", kind=ELECTED))
    elif mutation == "after resigning":
        actions += [replace(last, order=last.order + 1, kind=RESIGNED), replace(last, order=last.order + 2, kind="place")]
    else:
        actions += [replace(last, order=last.order + 1, epoch=last.epoch + 1, kind=ELECTED, at=action.at - 1.0)]
    assert check_history(actions) != ()
