"""Doctor's findings: grouping, ordering, shell quoting, headline and JSON."""

from __future__ import annotations

from collections.abc import Iterable

from fabfile.health.problems import ProblemSpec, Severity
from fabfile.observe.doctor.model import Diagnosis, Finding, Issue, group_findings

DISK_FULL = ProblemSpec("disk", "", Severity.SOON, "{mount} is full", "on {hosts}: du {mount}\ninv status")
HOST_DOWN = ProblemSpec("host", "", Severity.BROKEN, "gone", "inv detect --hosts {hosts}")


def group(*issues: tuple[ProblemSpec, Issue]) -> tuple[Finding, ...]:
    return group_findings(issues)


def make_finding(severity: Severity, text: str) -> Finding:
    return Finding("x", severity, text, ())


def diagnosis(findings: Iterable[Finding]) -> Diagnosis:
    return Diagnosis("prod", tuple(findings))


def test_identical_issues_are_grouped_across_hosts() -> None:
    first, second = Issue(("w1",), {"mount": "/"}, since=9), Issue(("w2",), {"mount": "/"}, since=5)
    [finding] = group((DISK_FULL, first), (DISK_FULL, second))
    assert (finding.line, finding.fix_steps, finding.since) == ("w1, w2: / is full", ("on w1,w2: du /", "inv status"), 5)
    assert len(group((DISK_FULL, first), (DISK_FULL, Issue(("w2",), {"mount": "/var"})))) == 2
    assert len(group((DISK_FULL, first), (DISK_FULL, Issue(("w2",), {"mount": "/"}, Severity.DOWN)))) == 2


def test_findings_are_sorted_by_severity() -> None:
    """An issue may override the severity of its check."""
    worse = Issue(("w3",), {"mount": "/"}, Severity.DOWN)
    findings = group((DISK_FULL, Issue(("w1",), {"mount": "/"})), (HOST_DOWN, Issue(("w2",))), (DISK_FULL, worse))
    assert [finding.hosts for finding in findings] == [("w3",), ("w2",), ("w1",)]


def test_untrusted_value_is_shell_quoted_in_fix_steps() -> None:
    """Operators paste these commands, so a name reported by a host or Consul must not run anything."""
    [finding] = group((DISK_FULL, Issue(("w1",), {"mount": "/x; reboot {hosts}"})))
    assert finding.text == "/x; reboot {hosts} is full"
    assert finding.fix_steps[0] == "on w1: du '/x; reboot {hosts}'"


def test_headline_shows_worst_finding_and_fits_one_line() -> None:
    assert diagnosis(()).headline() == "no problems found"
    assert diagnosis([make_finding(Severity.RISK, "a")]).headline() == "no problems found; 1 risk"
    assert diagnosis([make_finding(Severity.DOWN, "a")]).headline() == "DOWN: a"
    long = diagnosis(
        [make_finding(Severity.DOWN, "word " * 40), make_finding(Severity.SOON, "b"), make_finding(Severity.RISK, "c")]
    ).headline()
    assert len(long) <= 79
    assert long.endswith("… (and 1 more)")


def test_json_has_documented_keys() -> None:
    """`healthy` is true if there are no findings other than risks."""
    result = diagnosis([Finding("disk", Severity.SOON, "full", ("inv x",), ("w1",), 5.0)])
    assert result.json() == {
        "links": [],
        "cluster": "prod",
        "healthy": False,
        "severity": "soon",
        "headline": "SOON: w1: full",
        "findings": [
            {
                "check": "disk",
                "severity": "soon",
                "hosts": ["w1"],
                "text": "full",
                "since": 5.0,
                "fix_steps": ["inv x"],
                "fixable": False,
            }
        ],
    }
    assert diagnosis([make_finding(Severity.RISK, "a")]).json()["healthy"] is True
