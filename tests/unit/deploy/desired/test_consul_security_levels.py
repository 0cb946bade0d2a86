"""Tests for the sequence of security levels that a deploy applies to a running cluster."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.refusals import Refusal
from fabfile.deploy.desired.consul import FULL_SECURITY_LEVEL, SECURITY_LEVELS, level_after_step, levels_to_apply
from tests.support.refusals import refused

names = st.sampled_from(["a", "b", "c", "d", "e"])
any_levels = st.dictionaries(names, st.integers(0, FULL_SECURITY_LEVEL))
# The state after an interrupted deploy: only some hosts have reached the next level.
interrupted = st.integers(0, FULL_SECURITY_LEVEL - 1).flatmap(
    lambda low: st.dictionaries(names, st.integers(low, low + 1), min_size=1)
)


def test_levels_are_consecutive() -> None:
    assert list(SECURITY_LEVELS) == [n + 1 for n in range(FULL_SECURITY_LEVEL)]


def test_new_cluster_gets_full_level_in_one_pass() -> None:
    assert levels_to_apply({}, ["a"]) == (FULL_SECURITY_LEVEL,)
    assert level_after_step("a", {}, FULL_SECURITY_LEVEL) == FULL_SECURITY_LEVEL


def test_secured_cluster_needs_one_pass_for_any_selection() -> None:
    assert levels_to_apply({"a": FULL_SECURITY_LEVEL, "b": FULL_SECURITY_LEVEL}, ["b", "new"]) == (FULL_SECURITY_LEVEL,)
    assert levels_to_apply({"a": FULL_SECURITY_LEVEL}, []) == (FULL_SECURITY_LEVEL,)


@pytest.mark.parametrize(("lowest", "steps"), [(0, (1, 2, 3)), (1, (2, 3)), (2, (3,)), (3, (3,))])
def test_levels_start_above_lowest_deployed_level(lowest: int, steps: tuple[int, ...]) -> None:
    assert levels_to_apply({"a": lowest, "b": lowest}, ["a", "b"]) == steps


@given(any_levels, st.sets(names))
def test_levels_rise_by_one_to_full_or_deploy_is_refused(deployed: dict[str, int], selected: set[str]) -> None:
    """The deploy is refused if a host below the full level is not selected."""
    unselected = {n for n, level in deployed.items() if level < FULL_SECURITY_LEVEL} - selected
    if unselected:
        with refused(Refusal.PARTIAL_SECURITY_UPGRADE) as caught:
            levels_to_apply(deployed, selected)
        assert all(name in caught.value.message for name in unselected)
    else:
        steps = levels_to_apply(deployed, selected)
        assert steps[-1] == FULL_SECURITY_LEVEL
        assert list(steps) == list(range(steps[0], FULL_SECURITY_LEVEL + 1))


@given(names, any_levels, st.integers(0, FULL_SECURITY_LEVEL))
def test_host_level_never_decreases(host: str, deployed: dict[str, int], step: int) -> None:
    level = level_after_step(host, deployed, step)
    assert level >= deployed.get(host, 0)
    assert level in (step, deployed.get(host))


@given(interrupted, st.data())
def test_hosts_are_never_more_than_one_level_apart(deployed: dict[str, int], data: st.DataObject) -> None:
    """This holds after any interruption and for any order of hosts."""
    levels = dict(deployed)
    for step in levels_to_apply(deployed, deployed):
        for host in data.draw(st.permutations(sorted(levels))):
            levels[host] = level_after_step(host, levels, step)
            assert max(levels.values()) - min(levels.values()) <= 1
    assert set(levels.values()) == {FULL_SECURITY_LEVEL}


@given(interrupted, st.data())
def test_interrupted_level_change_resumes(deployed: dict[str, int], data: st.DataObject) -> None:
    """The next deploy does not repeat a level that all hosts have reached."""
    steps = levels_to_apply(deployed, deployed)
    finished = data.draw(st.sets(st.sampled_from(sorted(deployed))))
    after = {
        name: level_after_step(name, deployed, steps[0]) if name in finished else level for name, level in deployed.items()
    }
    assert levels_to_apply(after, after) in (steps, steps[1:] or steps)


def test_deploy_is_refused_if_unsecured_host_is_not_selected() -> None:
    with refused(Refusal.PARTIAL_SECURITY_UPGRADE, naming="(b)") as caught:
        levels_to_apply({"a": 1, "b": 2, "c": FULL_SECURITY_LEVEL}, ["a"])
    assert caught.value.hint == "inv deploy --hosts all"


def test_secured_host_need_not_be_selected() -> None:
    assert levels_to_apply({"a": 2, "c": FULL_SECURITY_LEVEL}, ["a"]) == (FULL_SECURITY_LEVEL,)


@pytest.mark.parametrize("claimed", [0, 1, -1000])
def test_one_host_cannot_lower_the_level_of_new_hosts(claimed: int) -> None:
    """Below the full level, a new manager would accept unauthenticated connections and allow requests without a token."""
    deployed = {"m1": FULL_SECURITY_LEVEL, "w1": claimed}
    assert [level_after_step("m2", deployed, step) for step in levels_to_apply(deployed, ["m1", "m2", "w1"])] == [
        FULL_SECURITY_LEVEL
    ]
