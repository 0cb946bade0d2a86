"""Render fault scores as a table or an HTML page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from ...common.formatting import format_count, format_exact_seconds, format_seconds, sanitize_line
from ..verdict.record import DrillRecord
from ..verdict.score import STATE_LABELS, FaultScore, Score, ScoreState
from .html import template_environment
from .sparklines import draw_compact_sparkline

_STATE_SYMBOLS: Mapping[ScoreState, str] = {"failed": "✕", "never": "–", "stale": "?", "proven": "✓"}
# States reuse the CSS classes, and so the colors, of the verdicts.
_BADGES: Mapping[ScoreState, str] = {"failed": "fail", "never": "skipped", "stale": "unknown", "proven": "pass"}
_STYLES: Mapping[ScoreState, str] = {"failed": "bold red", "never": "dim", "stale": "yellow", "proven": "green"}


def render_score_table(score: Score, now: float) -> RenderableType:
    """Render one row per fault, worst first, followed by the reasons for failures and the trends."""
    table = Table(box=None, padding=(0, 1, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("state", no_wrap=True)
    table.add_column("fault", no_wrap=True)
    for name in ("last run", "runs", "median", "worst", "limit"):
        table.add_column(name, justify="right", no_wrap=True)
    for fault in score.faults:
        table.add_row(
            Text(f"{_STATE_SYMBOLS[fault.state]} {STATE_LABELS[fault.state]}", _STYLES[fault.state]),
            *_score_cells(fault, now),
        )
    notes = [Text(f"{f.drill} failed: {sanitize_line(f.message)}") for f in score.faults if f.state == "failed"]
    notes += [Text(f"{f.drill} is {f.trend}") for f in score.faults if f.trend]
    return Group(table, *notes, Text(f"{score.sentence}.", "bold"))


def _score_cells(fault: FaultScore, now: float) -> tuple[str, ...]:
    worst = "never" if fault.unrecovered else format_seconds(fault.worst, "–")
    age = "–" if fault.at is None else format_age(fault.at, now)
    runs = format_count(fault.runs) if fault.runs else "–"
    return (fault.drill, age, runs, format_seconds(fault.median, "–"), worst, format_exact_seconds(fault.limit, "–"))


def format_age(at: float, now: float) -> str:
    """Format the age of a Unix time in whole 24-hour days: `today`, `1 day ago`, `45 days ago`."""
    days = int(max(0.0, now - at) // 86400)
    return "today" if days == 0 else f"{format_count(days)} day{'' if days == 1 else 's'} ago"


def render_score_page(score: Score, records: Sequence[DrillRecord], cluster: str, now: float) -> str:
    """Render the scores as HTML. `records` are the records that the scores were computed from."""
    runs = {f.drill: [r for r in records if r.drill == f.drill and r.has_verdict] for f in score.faults}
    rows = [(f, draw_compact_sparkline(runs[f.drill]) if len(runs[f.drill]) > 1 else None) for f in score.faults]
    html: str = (
        template_environment()
        .get_template("score.html.j2")
        .render(
            title=f"{cluster}: {score.sentence}",
            cluster=cluster,
            score=score,
            rows=rows,
            now=now,
            labels=STATE_LABELS,
            symbols=_STATE_SYMBOLS,
            badges=_BADGES,
            age=format_age,
        )
    )
    return html
