"""The hosts' daily drift reports, as shown by `status` and `doctor`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.doctor.diagnose import diagnose
from fabfile.health.drift import DriftReport, parse_drift_reports, summarize_drift_reports
from fabfile.health.services import ServicesHealth
from nexus_agents.protocol import keys, monitoring
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.drift import DifferenceKind
from tests.support.samples.diagnostics import NOW, make_diagnostics, status

EDITED, DROPIN = "/etc/x was edited", "consul.service is changed by /run/y.conf"


def diagnostics_with_drift(**differences: tuple[str, ...]) -> Any:
    """Return the diagnostics of a cluster whose hosts reported these differences an hour ago."""
    reports = parse_drift_reports(
        {
            keys.drift_report_key(host): to_data(monitoring.DriftReport(at=NOW - 3600, differences=lines))
            for host, lines in differences.items()
        }
    )
    health = replace(status().services_health, drift_reports=reports)
    return make_diagnostics(consul=status(services_health=health))


def test_status_shows_reported_drift_as_note_not_problem() -> None:
    """The drift may have been fixed since. `status` detects current problems directly."""
    health = diagnostics_with_drift(w1=(EDITED, DROPIN, "c", "d"), w2=()).health
    [note] = health.notes
    assert note.startswith("w1 had drift at ")
    assert note.endswith(f": {EDITED}, {DROPIN}, c and 1 more; inv plan --hosts w1")
    assert health.problems == ()
    [check] = [host["check"] for host in health.json()["hosts"] if host["name"] == "w2"]
    assert check == {"at": NOW - 3600, "differences": []}


def test_summary_lists_hosts_without_report_as_pending() -> None:
    reports = {"w1": DriftReport(NOW), "w2": DriftReport(NOW, ("x",)), "gone": DriftReport(0)}
    text = summarize_drift_reports(reports, ["w1", "w2", "m1"])
    assert text.startswith("daily check: 1 of 3 hosts without drift, oldest check 2023-11-")
    assert text.endswith("; pending: m1")
    assert summarize_drift_reports({}, ["w1"]) == "daily check: has not run on any host yet"


def test_doctor_omits_reported_drift_that_it_checks_directly() -> None:
    assert "manual changes" not in {f.check for f in diagnose(diagnostics_with_drift(w1=(EDITED,))).findings}


@pytest.mark.parametrize("value", [None, [], {"at": "x", "differences": []}, {"at": 1}, {"at": 1e15, "differences": []}])
def test_malformed_report_is_ignored(value: Any) -> None:
    """A host can write any value to its key."""
    assert parse_drift_reports({keys.drift_report_key("w1"): value, f"{keys.ROOT}other": {"at": 1, "differences": []}}) == {}
    assert ServicesHealth().drift_reports == {}


def test_difference_is_classified_by_kind_not_text() -> None:
    report = monitoring.DriftReport(
        at=1, differences=(DROPIN, "any text"), kinds=(DifferenceKind.FILE_EDITED, DifferenceKind.UNIT_MASKED)
    )
    assert parse_drift_reports({keys.drift_report_key("w1"): to_data(report)})["w1"].daily_check_only == ("any text",)
