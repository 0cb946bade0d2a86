"""Tests for bench.clouds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.runner.load import RequestSample
from tests.bench.clouds.client import Answer, DnsCache
from tests.bench.clouds.report import NEVER, Changes, Phase, Recovery, count_changes, render

AT_THE_LIMITS = Recovery(detected=5, primary=15, replicas=30, dns=20)


def test_cache_keeps_an_answer_for_exactly_its_ttl() -> None:
    answers, now = iter([Answer(frozenset({"old"}), 30), Answer(frozenset({"new"}), 30)]), [0.0]
    cache = DnsCache(lambda: next(answers), lambda: now[0])
    for seconds, expected in ((0, "old"), (29.9, "old"), (30, "new")):
        now[0] = seconds
        assert cache.addresses() == [expected]


def test_change_that_two_hosts_log_counts_once() -> None:
    log = (
        '[INFO]  agent.server.raft: entering candidate state: node="Node at 198.19.1.1:8300 [Candidate]" term=3\n'
        "[INFO]  agent.server.serf.lan: serf: EventMemberFailed: m2 198.19.2.1\n"
    )
    assert count_changes(log * 2, ["elected", "place", "remove", "place"], 3) == Changes(1, 1, 1, 2, 3)


@pytest.mark.parametrize("late", [{"primary": 15.1}, {"replicas": NEVER}, {"dns": 20.1}, {"detected": NEVER}])
def test_late_recovery_misses_its_goal(late: dict[str, float]) -> None:
    assert Phase("m1 off", AT_THE_LIMITS).missed_goals() == []
    assert len(Phase("m1 off", replace(AT_THE_LIMITS, **late)).missed_goals()) == 1


def test_soak_must_finish_without_a_change() -> None:
    assert not Phase("soak", changes=Changes()).missed_goals()
    assert Phase("soak", changes=Changes(raft_elections=1)).missed_goals()
    assert Phase("soak").missed_goals()


def test_aborted_phase_is_reported_with_the_earlier_ones() -> None:
    samples = [RequestSample(second, 20, ok=second == 0) for second in (0, 1, 5)]
    soak = Phase("soak", changes=Changes(), single=samples, fallback=samples[:1])
    times, _, requests, verdict = render([soak, Phase("m1 off", Recovery(), errors=["aborted"])])
    assert "| m1 off | never |" in times
    assert "| soak | 2 of 3, over 4 s | 0 of 1 |" in requests
    assert "MISSED: m1 off: aborted" in verdict
