"""Drill verdicts (PASS, FAIL, UNKNOWN) and the detection of measurement errors."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.chaos.limits import DrillGuarantee, compare_to_limit
from fabfile.chaos.verdict.evaluate import decide_verdict, measurement_errors
from fabfile.chaos.verdict.record import RequestStats
from fabfile.health.history import PrimaryAction
from tests.support.primary_history import check_history

GUARANTEE = DrillGuarantee("recovered in 10 s, detected in 5 s, no failed request", 10, 5, 0)
PASSING: dict[str, Any] = {"detected_s": 1.0, "recovered_s": 2.0, "error_s": 0.5, "requests": RequestStats(100, 0)}
# m1 acts after m2 was elected, which fencing must prevent.
SPLIT_BRAIN = (
    PrimaryAction(100, 10.0, 1, "m1", "s-m1", "elected"),
    PrimaryAction(110, 20.0, 2, "m2", "s-m2", "elected"),
    PrimaryAction(120, 25.0, 1, "m1", "s-m1", "place"),
)


def test_pass_reason_lists_measurements_and_limits() -> None:
    verdict, reason = decide_verdict(GUARANTEE, **PASSING)
    assert verdict == "PASS"
    assert reason == (
        "Detected after 1.00 s, expected within 5 s; recovered after 2.00 s, expected within 10 s; "
        "none of 100 requests failed."
    )


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"recovered_s": None}, "Never recovered, expected within 10 s."),
        ({"detected_s": None}, "Never detected, expected within 5 s."),
        ({"requests": RequestStats(100, 1)}, "1 of 100 requests failed, expected none."),
        ({"recovered_s": 11.0}, "Recovered after 11.0 s ± 0.5 s, expected within 10 s."),
    ],
)
def test_each_violated_limit_fails(change: dict[str, Any], message: str) -> None:
    assert decide_verdict(GUARANTEE, **{**PASSING, **change}) == ("FAIL", message)


def test_missing_recovery_fails_regardless_of_error_bar() -> None:
    assert decide_verdict(GUARANTEE, **{**PASSING, "recovered_s": None, "error_s": 1e6})[0] == "FAIL"


@pytest.mark.parametrize(
    ("measured", "outcome", "verdict"),
    [
        (9.99, "met", "PASS"),
        (10.0, "met", "PASS"),
        (10.01, "close", "PASS"),
        (10.5, "close", "PASS"),
        (10.51, "violated", "FAIL"),
        (20.0, "violated", "FAIL"),
        (0.0, "met", "PASS"),
        (None, "never", "FAIL"),
    ],
)
def test_time_passes_up_to_limit_plus_error_bar(measured: float | None, outcome: str, verdict: str) -> None:
    assert compare_to_limit(measured, 10, 0.5) == outcome
    actual, reason = decide_verdict(
        DrillGuarantee("", 10), detected_s=None, recovered_s=measured, error_s=0.5, requests=RequestStats()
    )
    assert actual == verdict
    assert ("less than the error bar" in reason) == (outcome == "close")


@given(st.floats(0, 100), st.floats(0.1, 100), st.floats(0, 10), st.floats(0, 10))
def test_longer_time_never_gets_better_outcome(value: float, limit: float, error: float, increase: float) -> None:
    rank = ("met", "close", "violated")
    assert rank.index(compare_to_limit(value, limit, error)) <= rank.index(compare_to_limit(value + increase, limit, error))


def test_guarantee_without_limits_always_passes() -> None:
    verdict, reason = decide_verdict(
        DrillGuarantee("x"), detected_s=None, recovered_s=None, error_s=0.5, requests=RequestStats(9, 9)
    )
    assert (verdict, reason) == ("PASS", "No violation of the guarantee was observed.")
    assert compare_to_limit(None, None, 0.5) == compare_to_limit(1e9, None, 0.5) == "unlimited"


def test_failed_request_limit_is_inclusive() -> None:
    guarantee = DrillGuarantee("", failed_requests=3)
    at_limit, over_limit = ({**PASSING, "requests": RequestStats(1000, n)} for n in (3, 4))
    assert decide_verdict(guarantee, **at_limit) == ("PASS", "3 of 1,000 requests failed.")
    assert decide_verdict(guarantee, **over_limit) == ("FAIL", "4 of 1,000 requests failed, expected at most 3.")


def test_measurement_error_makes_verdict_unknown() -> None:
    for change in ({}, {"recovered_s": None}, {"recovered_s": 99.0}):
        verdict, reason = decide_verdict(GUARANTEE, **{**PASSING, **change}, measurement_errors=["the load paused for 30 s"])
        assert (verdict, reason) == ("UNKNOWN", "The measurement failed: the load paused for 30 s.")


def test_two_primaries_fail_regardless_of_measurements() -> None:
    findings = check_history(SPLIT_BRAIN)
    assert findings
    for errors in ([], ["the probes paused"]):
        verdict, reason = decide_verdict(GUARANTEE, **PASSING, leadership_violations=findings, measurement_errors=errors)
        assert verdict == "FAIL"
        assert findings[0] in reason
    assert "and 1 more" in reason
    assert decide_verdict(GUARANTEE, **PASSING, leadership_violations=check_history(SPLIT_BRAIN[:2]))[0] == "PASS"


REGULAR = [n * 0.5 for n in range(41)]  # every 0.5 s from 0 to 20 s


def errors_of(probes: list[float], loads: list[float], *, load_requested: bool = True) -> tuple[str, ...]:
    samples = [(at, 5.0, True) for at in loads]
    return measurement_errors(samples, probes, began_s=0.0, ended_s=20.0, max_gap_s=5.0, load_requested=load_requested)


def test_regular_probes_and_load_have_no_measurement_errors() -> None:
    assert errors_of(REGULAR, REGULAR[::-1]) == ()
    assert errors_of(REGULAR, [], load_requested=False) == ()


@pytest.mark.parametrize(
    ("probes", "loads", "message"),
    [
        ([], REGULAR, "the probes paused for 20.0 s at 0.00 s"),
        ([t for t in REGULAR if not 4 < t < 12], REGULAR, "the probes paused for 8.00 s at 4.00 s"),
        ([t for t in REGULAR if t > 7], REGULAR, "the probes paused for 7.50 s at 0.00 s"),
        (REGULAR, [t for t in REGULAR if t < 12], "the load paused for 8.50 s at 11.5 s"),
        (REGULAR, [], "load was requested, but no request was sent"),
        (REGULAR, [t + 100 for t in REGULAR], "the load paused for 20.0 s at 0.00 s"),
    ],
)
def test_gap_in_probes_or_load_is_measurement_error(probes: list[float], loads: list[float], message: str) -> None:
    """For example, the load generator died or the operator's laptop was suspended."""
    errors = errors_of(probes, loads)
    assert len(errors) == 1
    assert message in errors[0]


def test_gap_equal_to_maximum_is_allowed() -> None:
    assert errors_of([0.0, 5.0, 10.0, 15.0], REGULAR) == ()
    assert len(errors_of([0.0, 5.01, 10.0, 15.0], REGULAR)) == 1
