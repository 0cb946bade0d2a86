"""The fault scorecard, as a terminal table and as an HTML page."""

from __future__ import annotations

from io import StringIO

from rich.console import Console

from fabfile.chaos.report.scorecard import format_age, render_score_page, render_score_table
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.chaos.verdict.score import compute_score
from tests.support.samples import drill_records

from .test_html import Page, assert_safe_page

NOW = drill_records.STARTED_AT + 40 * 86400


def test_table_and_page_show_same_states_and_escape_text() -> None:
    records = [make() for make in drill_records.ALL_RECORDS]
    hostile = DrillRecord("hostile", "FAIL", NOW, message=drill_records.HOSTILE, cluster=drill_records.HOSTILE)
    names = {"hostile": ("",), "kill-service": ("back",), "hang-service": ("back",), "never-run": ("x",)}
    score = compute_score([*records, hostile], names, NOW)
    page = Page(render_score_page(score, [*records, hostile], drill_records.HOSTILE, NOW))
    assert_safe_page(page)
    out = StringIO()
    Console(file=out, width=80, force_terminal=False).print(render_score_table(score, NOW))
    assert "\x1b" not in out.getvalue()
    for text in (page.text, out.getvalue()):
        for expected in ("never run", "stale", "failed", "40 days ago", "1.84 s", "1 never run"):
            assert expected in " ".join(text.split())


def test_age_is_in_whole_days_and_never_negative() -> None:
    """A record can be dated in the future if the clock was set back."""
    assert [format_age(at, 86400 * 2.5) for at in (0, 86400, 86400 * 2, 86400 * 9)] == [
        "2 days ago",
        "1 day ago",
        "today",
        "today",
    ]
