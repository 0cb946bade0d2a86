"""When a leader's symptoms justify a handover."""

from __future__ import annotations

import pytest

from remote_agents.postgres.member_handover import Symptoms

GB = 1 << 30
HEALTHY, HUNG, BUSY, FULL = (True, 0.01, GB), (False, 0.01, GB), (False, 3, GB), (True, 0.01, 0)


@pytest.mark.parametrize(
    ("observations", "standby_free", "expected"),
    [
        ([HUNG] * 6, GB, True),
        ([HUNG] * 5, GB, False),
        ([*[HUNG] * 5, HEALTHY, HUNG], GB, False),
        ([HUNG, HUNG, BUSY] * 10, GB, False),
        ([FULL] * 2, GB, True),
        ([FULL, HEALTHY, FULL], GB, False),
        ([FULL] * 20, 30 << 20, False),
    ],
)
def test_handover_needs_evidence(observations: list[tuple[bool, float, int]], standby_free: int, expected: bool) -> None:
    symptoms = Symptoms()
    for has_connected, query_seconds, free in observations:
        symptoms = symptoms.after(5, has_connected=has_connected, query_seconds=query_seconds, free=free)
    assert symptoms.justify_handover(standby_free, is_third_ready=True) == expected


def test_only_a_leader_that_can_rejoin_hands_over_without_the_third_member() -> None:
    assert Symptoms(hung=60).justify_handover(GB, is_third_ready=False)
    assert not Symptoms(full=60).justify_handover(GB, is_third_ready=False)
