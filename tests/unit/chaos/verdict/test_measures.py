"""The measurement rows shared by all report formats, and the comparison with earlier runs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.measures import Measure, build_measures, compare_with_earlier, format_latencies
from fabfile.chaos.verdict.record import DrillRecord, RequestStats
from fabfile.health.history import Trace
from tests.support.samples import drill_records

BASE = DrillRecord(
    "kill-service", "PASS", 1000.0, cluster="shop", guarantee=DrillGuarantee("", 10), recovered_s=2.0, error_s=0.5
)


def row(record: DrillRecord, name: str) -> Measure:
    return next(m for m in build_measures(record) if m.name == name)


def test_time_row_shows_error_bar_limit_and_outcome() -> None:
    measure = row(BASE, "recovered")
    assert (measure.measured, measure.limit_text, measure.label) == ("2.00 s ± 0.5 s", "within 10 s", "met")
    assert row(replace(BASE, since_undo=True), "recovered").limit_text == "within 10 s of the undo"


def test_missing_recovery_is_violated_and_has_no_value() -> None:
    measure = row(replace(BASE, verdict="FAIL", recovered_s=None), "recovered")
    assert (measure.measured, measure.value, measure.label) == ("not observed", None, "violated")


def test_time_over_limit_but_within_error_bar_is_labeled() -> None:
    assert row(replace(BASE, recovered_s=10.3), "recovered").label == "met, within the error bar"


@pytest.mark.parametrize("verdict", ["UNKNOWN", "ABORTED"])
def test_without_verdict_only_history_is_evaluated(verdict: str) -> None:
    record = replace(drill_records.aborted(), verdict=verdict, leadership_violations=("two",), recovered_s=None)
    assert row(record, "recovered").label == "not evaluated"
    assert row(record, "primaries").label == "violated"


def test_rows_appear_only_for_measured_or_guaranteed_values() -> None:
    assert [m.name for m in build_measures(BASE)] == ["recovered"]
    assert [m.name for m in build_measures(replace(BASE, leadership_violations=()))] == ["recovered", "primaries"]
    assert row(replace(BASE, leadership_violations=()), "primaries").measured == "consistent history"
    assert row(replace(BASE, leadership_violations=()), "primaries").limit_text == "one primary at a time"
    traced = replace(BASE, leadership_violations=(), trace=Trace(missing=("m3 is unreachable",)))
    assert row(traced, "primaries").measured == "0 actions in 0 epochs, 0 terms of 0 managers; m3 is unreachable"
    assert row(replace(BASE, leadership_violations=("a", "b")), "primaries").measured == "2 findings"


@pytest.mark.parametrize(
    ("requests", "limit", "measured", "limit_text", "outcome"),
    [
        (RequestStats(1000, 3), 0, "3 of 1,000", "none", "violated"),
        (RequestStats(1000, 0), 0, "0 of 1,000", "none", "met"),
        (RequestStats(1000, 3), 3, "3 of 1,000", "at most 3", "met"),
        (RequestStats(1000, 3), None, "3 of 1,000", "no limit", "unlimited"),
        (RequestStats(), 0, "no load generated", "none", "unlimited"),
    ],
)
def test_failed_requests_row_compares_count_with_limit(
    requests: RequestStats, limit: int | None, measured: str, limit_text: str, outcome: str
) -> None:
    measure = row(replace(BASE, requests=requests, guarantee=DrillGuarantee("", failed_requests=limit)), "failed requests")
    assert (measure.measured, measure.limit_text, measure.outcome) == (measured, limit_text, outcome)


def test_latencies_are_shown_only_if_a_request_succeeded() -> None:
    assert format_latencies(RequestStats(5, 5)) == ()
    latencies = format_latencies(RequestStats(10, 0, 2, 12.3, 40.0, 980.0, 1500.0, 1000.0))
    assert latencies == (
        ("p50", "12 ms"),
        ("p95", "40 ms"),
        ("p99", "980 ms"),
        ("max", "1.50 s"),
        ("slow (over 1.00 s)", "2"),
    )


def make_runs(*times: float | None) -> list[DrillRecord]:
    verdicts = ["FAIL" if t is None else "PASS" for t in times]
    return [replace(BASE, started_at=float(n), recovered_s=t, verdict=verdicts[n]) for n, t in enumerate(times)]


def test_run_is_compared_with_median_of_recovered_runs() -> None:
    assert compare_with_earlier(BASE, []) == "There are no earlier runs of this drill."
    assert compare_with_earlier(BASE, make_runs(None, None)) == "None of the last 2 runs with a verdict recovered."
    assert (
        compare_with_earlier(BASE, make_runs(1, 1.2, None, 90)) == "0.80 s slower than the median of 3 earlier runs, 1.20 s."
    )
    assert compare_with_earlier(BASE, make_runs(5)) == "3.00 s faster than the median of 1 earlier run, 5.00 s."
    assert (
        compare_with_earlier(BASE, make_runs(1.6, 1.6))
        == "As fast as the median of 2 earlier runs, 1.60 s, within the error bar."
    )
    never = replace(BASE, recovered_s=None, verdict="FAIL")
    assert (
        compare_with_earlier(never, make_runs(1.6))
        == "Never recovered; the median of 1 earlier run that recovered is 1.60 s."
    )


def test_comparison_ignores_runs_without_verdict() -> None:
    aborted = [replace(r, verdict="ABORTED") for r in make_runs(None, 1.0)]
    assert compare_with_earlier(BASE, aborted) == "None of the last 2 runs reached a verdict."
    assert "1 earlier run," in compare_with_earlier(BASE, [*aborted, *make_runs(3)])
    assert compare_with_earlier(replace(BASE, verdict="UNKNOWN"), make_runs(3)).startswith("This run has no verdict;")
