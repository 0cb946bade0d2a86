"""Render the HTML report of a drill or gameday.

A report is a single file without scripts or external resources. All text in a record is untrusted. The template escapes
every value, `sanitize_line` replaces invisible characters that a browser would interpret, and a Content Security Policy
blocks scripts and requests in case both fail.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from ...common import formatting
from ..limits import Verdict
from ..verdict.measures import Measure, MeasureKind, build_measures, compare_with_earlier, format_latencies
from ..verdict.record import DrillRecord, count_verdicts, earlier_runs
from ..verdict.soak import RECOVERY_COLUMNS, SoakSummary, summarize_soak
from .bullet_chart import draw_bullet_chart
from .svg import Picture
from .timeline import draw_timelines

# Shown next to the verdict, so that it does not depend on color alone.
VERDICT_SYMBOLS: dict[Verdict, str] = {"PASS": "✓", "FAIL": "✕", "UNKNOWN": "?", "ABORTED": "■", "SKIPPED": "–"}
MAX_SECTIONS = 60  # per page; every drill also has its own report
_FILTERS = {
    "seconds": formatting.format_seconds,
    "exact_seconds": formatting.format_exact_seconds,
    "milliseconds": formatting.format_milliseconds,
    "count": formatting.format_count,
    "plural": formatting.pluralize,
    "utc": formatting.format_utc,
}


@dataclass(frozen=True, slots=True)
class DrillSection:
    """The section for one record. `id` is its HTML anchor, and `runs` lists this run and earlier ones, newest first."""

    id: str
    record: DrillRecord
    measures: tuple[tuple[Measure, Picture | None], ...]
    latencies: tuple[tuple[str, str], ...]
    pictures: tuple[tuple[str, Picture], ...]
    runs: tuple[DrillRecord, ...]
    comparison: str

    @property
    def recovery_bullet(self) -> Picture | None:
        """The recovery chart for the gameday table."""
        return next((picture for row, picture in self.measures if row.kind is MeasureKind.RECOVERY), None)


@dataclass(frozen=True, slots=True)
class ReportPage:
    """The content of a report. `soak` is the summary of a gameday."""

    title: str
    drills: tuple[DrillSection, ...]
    soak: SoakSummary | None = None

    @property
    def sections(self) -> tuple[DrillSection, ...]:
        """The drills that get a section. Above `MAX_SECTIONS` drills, passed and skipped ones are omitted."""
        if len(self.drills) <= MAX_SECTIONS:
            return self.drills
        return tuple(d for d in self.drills if d.record.verdict not in ("PASS", "SKIPPED"))

    @property
    def counts(self) -> str:
        """The verdict totals, such as `11 PASS, 2 FAIL, 1 UNKNOWN`."""
        return ", ".join(f"{count} {verdict}" for verdict, count in count_verdicts([d.record for d in self.drills]).items())

    @property
    def is_gameday(self) -> bool:
        return len(self.drills) != 1


def render_report(records: Sequence[DrillRecord], history: Sequence[DrillRecord] = ()) -> str:
    """Render a drill report for exactly one record, or a gameday report otherwise.

    Args:
        history: The saved records of any drill, for comparison with earlier runs.
    """
    drills = tuple(_build_section(number, record, history) for number, record in enumerate(records, start=1))
    template = _template_environment().get_template("report.html.j2")
    soak = summarize_soak(records) if len(records) > 1 else None
    html: str = template.render(
        page=ReportPage(page_title(records), drills, soak), symbols=VERDICT_SYMBOLS, soak_columns=RECOVERY_COLUMNS
    )
    return html


def page_title(records: Sequence[DrillRecord]) -> str:
    """Return a title such as `PASS: kill-primary on m1` or `Gameday: 12 of 14 drills passed`, ignoring skipped drills."""
    if len(records) == 1:
        target = f" on {records[0].target}" if records[0].target else ""
        return f"{records[0].verdict}: {records[0].drill}{target}"
    counts = count_verdicts(records)
    run_count = len(records) - counts.get("SKIPPED", 0)
    return f"Gameday: {counts.get('PASS', 0)} of {formatting.pluralize(run_count, 'drill')} passed"


def _build_section(number: int, record: DrillRecord, history: Sequence[DrillRecord]) -> DrillSection:
    earlier = earlier_runs(record, history)
    return DrillSection(
        id=f"drill-{number}",
        record=record,
        measures=tuple((m, _measure_bullet(m, record.error_s)) for m in build_measures(record)),
        latencies=format_latencies(record.requests),
        pictures=draw_timelines(record),
        runs=(record, *reversed(earlier)) if earlier else (),
        comparison=compare_with_earlier(record, earlier),
    )


def _measure_bullet(row: Measure, error_s: float) -> Picture | None:
    return None if row.limit is None else draw_bullet_chart(row.value, row.limit, error_s, row.outcome)


@cache
def _template_environment() -> Environment:
    """Return the Jinja environment of the reports, which escapes all values."""
    env = Environment(
        loader=FileSystemLoader(Path(__file__).parent),
        undefined=StrictUndefined,
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        finalize=_finalize,
    )
    env.filters |= _FILTERS
    return env


def _finalize(value: Any) -> Any:
    """Replace control characters in plain strings before they are rendered. Markup from the template is unchanged."""
    return formatting.sanitize_line(value) if type(value) is str else value
