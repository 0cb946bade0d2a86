"""Render drill results as JUnit XML for CI.

FAIL is reported as a failure. UNKNOWN and ABORTED are reported as errors, because they prove nothing about the cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from xml.etree import ElementTree as Xml

from ...common.formatting import format_exact_seconds, format_seconds, sanitize_line
from ..limits import Verdict
from ..verdict.measures import build_measures, format_latencies
from ..verdict.record import DrillRecord

_OUTCOMES: dict[Verdict, str] = {"FAIL": "failure", "UNKNOWN": "error", "ABORTED": "error", "SKIPPED": "skipped"}


def render_junit(records: Sequence[DrillRecord]) -> str:
    """Render one test suite with a test case per record, replacing characters that XML forbids."""
    suite = Xml.Element("testsuite", {"name": "nexus-ops drills", **_counts(records)})
    if records:
        suite.set("timestamp", _format_timestamp(min(r.started_at for r in records)))
    suite.extend(_test_case(record) for record in records)
    root = Xml.Element("testsuites", {"name": "nexus-ops drills", **_counts(records)})
    root.append(suite)
    Xml.indent(root)
    return '<?xml version="1.0" encoding="UTF-8"?>\n' + Xml.tostring(root, encoding="unicode") + "\n"


def _counts(records: Sequence[DrillRecord]) -> dict[str, str]:
    outcomes = [_OUTCOMES.get(r.verdict) for r in records]
    return {
        "tests": str(len(records)),
        "failures": str(outcomes.count("failure")),
        "errors": str(outcomes.count("error")),
        "skipped": str(outcomes.count("skipped")),
        "time": f"{sum(r.ended_s for r in records):.3f}",
    }


def _test_case(record: DrillRecord) -> Xml.Element:
    target = f" on {record.target}" if record.target else ""
    case = Xml.Element(
        "testcase",
        {
            "name": sanitize_line(record.drill + target),
            "classname": sanitize_line(f"drills.{record.cluster or 'cluster'}"),
            "time": f"{record.ended_s:.3f}",
        },
    )
    properties = Xml.SubElement(case, "properties")
    for name, value in _properties(record):
        Xml.SubElement(properties, "property", {"name": sanitize_line(name), "value": sanitize_line(value)})
    if record.verdict in _OUTCOMES:
        outcome = Xml.SubElement(
            case, _OUTCOMES[record.verdict], {"message": sanitize_line(record.message or record.verdict)}
        )
        if record.verdict != "SKIPPED":
            outcome.set("type", record.verdict)
            outcome.text = _join_lines([record.message, *(record.leadership_violations or ())])
    if record.timeline:
        Xml.SubElement(case, "system-out").text = _join_lines(
            [f"{format_seconds(m.at_s):>9}  {m.kind:<9}  {m.text}" for m in record.timeline]
        )
    return case


def _properties(record: DrillRecord) -> list[tuple[str, str]]:
    """Return the measures as text, plus the detection and recovery times as plain numbers for tools."""
    rows = [(m.name, f"{m.measured}; limit: {m.limit_text}") for m in build_measures(record)]
    numbers = (("detected_s", record.detected_s), ("recovered_s", record.recovered_s))
    rows += [(name, repr(value)) for name, value in numbers if value is not None]
    rows += [("error bar", format_exact_seconds(record.error_s)), *format_latencies(record.requests)]
    return [("guarantee", record.guarantee.text), *rows] if record.guarantee.text else rows


def _join_lines(texts: Sequence[str]) -> str:
    return "\n".join(sanitize_line(t) for t in texts if t)


def _format_timestamp(started_at: float) -> str:
    try:
        return datetime.fromtimestamp(started_at, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    except ValueError, OverflowError, OSError:
        return "1970-01-01T00:00:00"  # the attribute must be a valid time, and a corrupt record must not block the report
