"""Render drill results for the terminal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from ...common.formatting import (
    format_count,
    format_exact_seconds,
    format_milliseconds,
    format_seconds,
    format_utc,
    pluralize,
    sanitize_line,
)
from ...session.console.output import substitute_program_name
from ..limits import Verdict
from ..verdict.measures import Measure, MeasureKind, build_measures, compare_with_earlier, format_latencies
from ..verdict.record import DrillRecord, count_verdicts, earlier_runs
from .html import VERDICT_SYMBOLS

_MAX_WIDTH = 100  # columns; longer lines are hard to read
_MAX_LINES = 21  # a 24-line screen, minus two for the report's path and one for the prompt
_NAME_WIDTH = 11
_STYLES: dict[Verdict, str] = {
    "PASS": "bold green",
    "FAIL": "bold red",
    "UNKNOWN": "bold yellow",
    "ABORTED": "bold magenta",
    "SKIPPED": "dim",
}


@dataclass(frozen=True, slots=True)
class Row:
    """A labeled row of the summary. On a full screen, the text is truncated to `max_lines`, or never if that is None."""

    name: str
    text: str
    max_lines: int | None = 1
    style: str = ""


@dataclass(frozen=True, slots=True)
class SummaryScreen:
    """A renderable that wraps rows to the console's width and truncates them only if the screen is full."""

    verdict: Verdict
    rows: tuple[Row, ...]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        width = max(min(options.max_width, _MAX_WIDTH) - _NAME_WIDTH, 20)
        heights = [len(Text(row.text).wrap(console, width, no_wrap=False)) for row in self.rows]
        spare = _MAX_LINES - sum(min(height, row.max_lines or 0) for row, height in zip(self.rows, heights, strict=True))
        for row, height in zip(self.rows, heights, strict=True):
            limit = row.max_lines
            if limit is not None and (extra := min(height - limit, spare)) > 0:
                limit, spare = limit + extra, spare - extra
            lines = _wrap_text(console, Text(row.text, row.style), width, limit)
            for number, line in enumerate(lines):
                yield Text.assemble((f"{'' if number else row.name:<{_NAME_WIDTH}}", "dim"), line)


def render_summary(record: DrillRecord, history: Sequence[DrillRecord], page: Path | None) -> RenderableType:
    """Render the one-screen summary of a drill.

    Args:
        history: The saved records of any drill, for comparison with earlier runs.
        page: The path of the HTML report, which is never truncated.
    """
    rows = tuple(
        Row(row.name, substitute_program_name(sanitize_line(row.text)), row.max_lines, row.style)
        for row in _summary_rows(record, history, page)
    )
    return SummaryScreen(record.verdict, rows)


def render_runs_table(records: Sequence[DrillRecord]) -> RenderableType:
    """Render one row per record in the given order, followed by the verdict totals."""
    if not records:
        return Text("no drills have been run")
    table = Table(box=None, padding=(0, 1, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("verdict", no_wrap=True, min_width=9)
    table.add_column("drill", no_wrap=True, max_width=14)
    table.add_column("target", overflow="fold", ratio=1)
    table.add_column("UTC", no_wrap=True, min_width=11)
    for name in ("recovered", "limit", "failed"):
        table.add_column(name, justify="right", no_wrap=True, min_width=len(name))
    for record in records:
        table.add_row(*_record_cells(record))
    return Group(table, Text(_format_totals(records), "bold"))


def _format_totals(records: Sequence[DrillRecord]) -> str:
    return ", ".join(f"{number} {verdict}" for verdict, number in count_verdicts(records).items())


def _record_cells(record: DrillRecord) -> Iterator[Text]:
    measures = {row.kind: row for row in build_measures(record)}
    yield Text(f"{VERDICT_SYMBOLS[record.verdict]} {record.verdict}", _STYLES[record.verdict])
    yield Text(sanitize_line(record.drill))
    yield Text(sanitize_line(", ".join(record.hosts) or record.target))
    yield Text(format_utc(record.started_at)[5:16])
    yield _measure_cell(format_seconds(record.recovered_s, "never"), measures.get(MeasureKind.RECOVERY))
    yield Text(format_exact_seconds(record.guarantee.recover_s, "–"))
    failed = record.requests.failed + sum(outage.failed for outage in record.outages)
    failures = measures.get(MeasureKind.FAILED_REQUESTS) or measures.get(MeasureKind.OUTAGE)
    yield _measure_cell(format_count(failed) if failed or record.requests.sent else "–", failures)


def _measure_cell(text: str, row: Measure | None) -> Text:
    """Render a cell, or a dash if there is neither a limit nor a measurement, or the drill has no verdict."""
    if row is None or (text == "never" and row.outcome == "unevaluated"):
        return Text("–")
    return Text(text, "bold red" if _is_violated(row) else "")


def _is_violated(row: Measure) -> bool:
    return row.outcome in ("violated", "never")


def _summary_rows(record: DrillRecord, history: Sequence[DrillRecord], page: Path | None) -> Iterator[Row]:
    """Yield rows that fit 24 lines of 80 columns, provided that the report's path needs at most two lines."""
    verdict = f"{VERDICT_SYMBOLS[record.verdict]} {record.verdict}"
    yield Row(verdict, record.message or "no reason recorded", 3, _STYLES[record.verdict])
    yield Row("drill", f"{record.drill} in {record.cluster or 'this cluster'}, {format_utc(record.started_at)}")
    yield Row("target", record.target or ", ".join(record.hosts) or "none", 2)
    yield Row("fault", _describe_fault(record))
    if record.force_reason:
        yield Row("forced", record.force_reason)
    if record.guarantee.text:
        yield Row("guarantee", record.guarantee.text, 2)
    rows = build_measures(record)
    measures = {row.kind: row for row in rows}
    yield from (_measure_row(row) for row in rows if row.kind in (MeasureKind.DETECTION, MeasureKind.RECOVERY))
    yield from (_measure_row(row) for row in rows if row.kind in (MeasureKind.WRITES, MeasureKind.OUTAGE))
    yield from _request_rows(record, measures.get(MeasureKind.FAILED_REQUESTS))
    yield from (_measure_row(row) for row in rows if row.kind is MeasureKind.OBJECTIVE)
    yield from _primary_rows(record, measures.get(MeasureKind.PRIMARIES))
    yield Row("earlier", _describe_earlier_runs(record, earlier_runs(record, history)), 2)
    if page is not None:
        yield Row("report", str(page), None)


def _describe_fault(record: DrillRecord) -> str:
    if record.fault_at_s is None:
        return "not injected"
    healed = record.healed_at_s
    undone = "no undo recorded" if healed is None else f"undone {format_seconds(healed - record.fault_at_s)} later"
    return f"{format_seconds(record.fault_at_s)} after the start, {undone}"


def _measure_row(row: Measure) -> Row:
    prefix = "objective" if row.kind is MeasureKind.OBJECTIVE else "expected"
    limit = f"{prefix} {row.limit_text}" if row.has_limit else row.limit_text
    label = row.label.upper() if _is_violated(row) else row.label
    text = f"{row.measured}, {limit}" + (f": {label}" if label else "")
    return Row(row.name, text, 1, "red" if _is_violated(row) else "")


def _request_rows(record: DrillRecord, row: Measure | None) -> Iterator[Row]:
    requests, failing = record.requests, sum(outage.failed > 0 for outage in record.outages)
    if record.routes:
        yield Row("routes", f"{len(record.routes)} requested, {failing} with errors")
    if not requests.sent:
        yield from () if record.routes else (Row("requests", "no load generated"),)
        return
    outcome = f", expected {row.limit_text}: {row.label}" if row is not None and row.label else ""
    style = "red" if row is not None and row.outcome == "violated" else ""
    sent = f"{format_count(requests.sent)} {'others ' if failing else ''}sent"
    yield Row("requests", f"{sent}, {format_count(requests.failed)} failed{outcome}", 1, style)
    slow = (
        "" if requests.slow_ms is None else f"; {format_count(requests.slow)} over {format_milliseconds(requests.slow_ms)}"
    )
    latencies = ", ".join(f"{name} {value}" for name, value in format_latencies(requests)[:4])
    yield Row("", f"{latencies}{slow}" if latencies else "no successful requests")


def _primary_rows(record: DrillRecord, row: Measure | None) -> Iterator[Row]:
    """Yield the primary of each epoch with its start relative to the fault, then the result of the history check."""
    fault_s = record.fault_at_s or 0.0
    primaries = [
        f"{p.host} epoch {p.epoch}" + ("" if p.at_s <= fault_s else f" ({format_seconds(p.at_s - fault_s)} after the fault)")
        for p in record.primaries
    ]
    if primaries:
        yield Row("primary", " → ".join(primaries), 2)
    findings = record.leadership_violations
    if findings:
        yield Row("history", f"{pluralize(len(findings), 'finding')}: {'; '.join(findings)}", 2, "bold red")
    elif row is not None:
        yield Row("history", f"{row.limit_text}: {row.label} ({row.measured})")


def _describe_earlier_runs(record: DrillRecord, earlier: Sequence[DrillRecord]) -> str:
    verdicts = _format_totals(earlier)
    return f"{compare_with_earlier(record, earlier)} {f'Verdicts: {verdicts}.' if verdicts else ''}".rstrip()


def _wrap_text(console: Console, text: Text, width: int, max_lines: int | None) -> list[Text]:
    """Wrap the text to at most `max_lines` lines, ending with an ellipsis if it was truncated."""
    if max_lines is None:
        return [text]  # let the terminal wrap a path, so that it can be copied in one piece
    lines = list(text.wrap(console, width, no_wrap=False))
    if len(lines) <= max_lines:
        return lines
    last = lines[max_lines - 1].copy()
    last.rstrip()
    last.truncate(width - 1)
    last.append("…")
    return [*lines[: max_lines - 1], last]
