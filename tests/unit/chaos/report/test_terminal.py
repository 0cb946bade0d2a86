"""The drill summary and the table of runs in the terminal."""

from __future__ import annotations

import io
import re
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from rich.cells import cell_len
from rich.console import Console, RenderableType

from fabfile.chaos.report.terminal import render_runs_table, render_summary
from fabfile.chaos.verdict.record import DrillRecord, RequestStats
from tests.support.samples import drill_records
from tests.support.samples.drill_strategies import examples, records

PAGE = Path("/home/operator/shop/.nexus/shop/drills/20261123T201504Z-kill-service.html")


def render(renderable: RenderableType, width: int = 80, color: bool = False) -> str:
    out = io.StringIO()
    system = "truecolor" if color else None
    Console(file=out, width=width, force_terminal=color, color_system=system, legacy_windows=False).print(renderable)
    return out.getvalue()


def unwrap(text: str) -> str:
    """Collapse all whitespace, so that line wrapping does not matter."""
    return " ".join(text.split())


@pytest.mark.parametrize("make", drill_records.ALL_RECORDS, ids=lambda f: f.__name__)
def test_summary_fits_80_by_24_and_starts_with_verdict(make) -> None:
    text = render(render_summary(make(), [replace(make(), started_at=float(n)) for n in range(20)], PAGE))
    lines = text.splitlines()
    assert len(lines) < 24
    assert max(cell_len(line) for line in lines) <= 80
    assert make().verdict in lines[0]
    assert str(PAGE) in text


@settings(max_examples=examples(100), deadline=None)
@given(records())
def test_any_record_fits_screen_without_control_characters(record: DrillRecord) -> None:
    for renderable, max_lines in (
        (render_summary(record, [replace(record, started_at=-2e12)], PAGE), 24),
        (render_runs_table([record] * 3), 10_000),
    ):
        text = render(renderable)
        assert text.count("\n") < max_lines
        assert not [c for c in text if (c < " " and c != "\n") or "\x7f" <= c <= "\x9f" or c in "\u202e\u2066"]


def test_escape_sequences_and_rich_markup_are_printed_literally() -> None:
    record = replace(drill_records.hostile(), target="[red]x[/red] \x1b[2J")
    text = render(render_summary(record, [], None))
    assert "[red]x[/red] \\x1b[2J" in text
    assert "\x1b" not in text


def test_summary_shows_all_fields() -> None:
    earlier = [
        replace(drill_records.two_failovers(), started_at=float(n), recovered_s=t) for n, t in enumerate((3.0, 2.9, 99.0))
    ]
    text = unwrap(render(render_summary(drill_records.two_failovers(), earlier, PAGE)))
    for expected in (
        "✓ PASS Recovered after 1.92 s, expected within 5 s.",
        "drill kill-primary in shop, 2026-11-23 20:18:24 UTC",
        "target manager-1, the primary",
        "fault 6.10 s after the start, undone 6.90 s later",
        "guarantee a primary acts again in 5 s",
        "detected 1.21 s ± 0.2 s, no limit",
        "recovered 1.92 s ± 0.2 s, expected within 5 s: met",
        "requests 440 sent, 0 failed p50 12 ms, p95 22 ms, p99 27 ms, max 44 ms; 0 over 1.00 s",
        "primary manager-1 epoch 4 → manager-2 epoch 5 (1.21 s after the fault) → manager-3 epoch 6 (1.42 s",
        "history one primary at a time: met (consistent history)",
        "earlier 1.08 s faster than the median of 3 earlier runs, 3.00 s. Verdicts: 3 PASS.",
        f"report {PAGE}",
    ):
        assert expected in text


def test_missing_recovery_is_shown_as_never_seen_and_violated() -> None:
    """The violation is spelled out because the terminal may have no color."""
    text = render(render_summary(drill_records.failed(), [], None))
    assert "recovered  not observed, expected within 30 s: VIOLATED" in text
    assert "forced     the only instance, and we want to see it" in text


def test_summary_shows_history_violation_and_count() -> None:
    text = unwrap(render(render_summary(drill_records.split_brain(), [], None)))
    assert text.startswith("✕ FAIL The leadership history is inconsistent: two primaries at once: place by m1")
    assert "history 2 findings: two primaries at once" in text


def test_summary_omits_history_if_not_checked() -> None:
    assert "history" not in render(render_summary(drill_records.passed(), [], None))


def test_summary_notes_missing_load_or_responses() -> None:
    assert "requests   no load generated" in render(render_summary(drill_records.without_load(), [], None))
    assert "no successful requests" in render(
        render_summary(replace(drill_records.passed(), requests=RequestStats(5, 5)), [], None)
    )


def test_long_report_path_is_not_truncated() -> None:
    path = Path("/") / ("deep/" * 40) / "report.html"
    assert str(path) in "".join(
        line.strip() for line in render(render_summary(drill_records.passed(), [], path)).splitlines()
    )


def test_color_does_not_change_text() -> None:
    colored = render(render_summary(drill_records.failed(), [], PAGE), color=True)
    assert "\x1b[" in colored
    assert re.sub(r"\x1b\[[0-9;]*m", "", colored).split() == render(render_summary(drill_records.failed(), [], PAGE)).split()


def test_runs_table_has_row_per_record_and_totals() -> None:
    runs = [make() for make in drill_records.ALL_RECORDS[:-1]]
    lines = render(render_runs_table(runs)).splitlines()
    assert max(map(len, lines)) <= 80
    assert len(lines) == len(runs) + 2
    assert lines[2].split() == ["✕", "FAIL", "hang-service", "w2", "11-23", "20:16", "never", "30", "s", "760"]
    assert lines[4].split() == ["■", "ABORTED", "partition", "m2", "11-23", "20:20", "–", "30", "s", "206"]
    assert lines[-1].strip() == "4 PASS, 2 FAIL, 1 UNKNOWN, 1 ABORTED, 1 SKIPPED"


def test_empty_runs_table_prints_message_without_header() -> None:
    assert render(render_runs_table([])).strip() == "no drills have been run"


def test_long_rows_wrap_while_the_screen_has_room() -> None:
    reason = "the only instance of the service, and we want to see how long the outage lasts without it"
    assert f"forced {reason}" in unwrap(
        render(render_summary(replace(drill_records.failed(), force_reason=reason), [], PAGE))
    )
    narrow = unwrap(render(render_summary(drill_records.two_failovers(), [], PAGE), width=55))
    assert "history one primary at a time: met (consistent history)" in narrow
