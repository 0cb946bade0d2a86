"""The table of bench.commands."""

from __future__ import annotations

from tests.bench.commands import comparison
from tests.bench.commands.benchmark import render
from tests.bench.commands.cases import CASES


def test_each_case_has_its_own_row():
    assert len({case.name for case in CASES}) == len(CASES)


def test_medians_are_shown_beside_the_job_by_hand_and_growth_is_checked():
    text = render({("logs hello", "small, near"): [(1, 0.3), (2, 0.4), (9, 0.5)], ("logs hello", "large, near"): [(4, 0.4)]})
    assert "| logs hello | 2.00 (0.40) | 4.00 (0.40) |" in text
    assert "- MISSED: `logs hello`, large against small (at most 1.5): 2.00" in text


def test_releases_are_compared_by_their_medians():
    assert "| doctor | 6.00 | 3.00 | 0.50 |" in comparison.render({"doctor": {"other": [5, 6, 20], "this": [3]}})
