"""Evaluation of a service level objective against a drill's requests."""

from __future__ import annotations

import pytest

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.evaluate import decide_verdict
from fabfile.chaos.verdict.measures import build_measures
from fabfile.chaos.verdict.record import DrillRecord, RequestStats
from nexus_agents.protocol.objective import Objective

OBJECTIVE = Objective(500.0, 0.1)


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        (RequestStats(1000, 1, p99_ms=500.0), ""),
        (RequestStats(), ""),
        (RequestStats(1000, 2, p99_ms=40.0), "Slo errors 0.2 % (2 of 1,000), objective at most 0.1 %."),
        (RequestStats(1000, 0, p99_ms=501.0), "Slo p99 501 ms, objective at most 500 ms."),
        (
            RequestStats(3, 3),
            "Slo p99 no response, objective at most 500 ms; slo errors 100 % (3 of 3), objective at most 0.1 %.",
        ),
    ],
)
def test_missed_objective_fails_drill(requests: RequestStats, expected: str) -> None:
    """It fails even if the cluster's guarantee is met. Without requests, the objective is not evaluated."""
    verdict, reason = decide_verdict(
        DrillGuarantee(), detected_s=0, recovered_s=1, error_s=0, requests=requests, objective=OBJECTIVE
    )
    assert verdict == ("FAIL" if expected else "PASS")
    assert reason == expected or not expected
    assert decide_verdict(DrillGuarantee(), detected_s=0, recovered_s=1, error_s=0, requests=requests)[0] == "PASS"


def test_measures_have_row_per_configured_objective() -> None:
    record = DrillRecord("kill", "FAIL", 0, requests=RequestStats(1000, 2, p99_ms=40.0), objective=OBJECTIVE)
    rows = {row.name: (row.measured, row.limit_text, row.outcome) for row in build_measures(record)}
    assert rows["slo p99"] == ("40 ms", "at most 500 ms", "met")
    assert rows["slo errors"] == ("0.2 % (2 of 1,000)", "at most 0.1 %", "violated")
    aborted = DrillRecord("kill", "ABORTED", 0, requests=RequestStats(1000, 2, p99_ms=40.0), objective=Objective(errors=0.1))
    assert [row.outcome for row in build_measures(aborted) if row.name.startswith("slo")] == ["unevaluated"]
