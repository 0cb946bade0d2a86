"""The `demo` command on new hosts, as a newcomer sees it in a terminal."""

from __future__ import annotations

import math

from rich.text import Text

from tests.e2e.support.lab import ROOT, Lab
from tests.support.terminal_recording import run_in_terminal


def test_demo_fits_in_60_lines_of_80_columns(fresh_lab: Lab) -> None:
    env = fresh_lab.env({"NEXUS_VERBOSE": "0", "NEXUS_STATE": str(fresh_lab.state.parent)})
    code, screen = run_in_terminal(fresh_lab.argv("demo"), env, ROOT, timeout=400, columns=80)
    text = Text.from_ansi(screen).plain
    print(text)
    assert code == 0
    for part in ("deployed: 6 of 6 hosts changed", "checks passed", "https://visits.lab.test/ via lb1: 200"):
        assert part in text
    assert sum(math.ceil(len(line) / 80) or 1 for line in text.splitlines()) <= 60
