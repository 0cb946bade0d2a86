"""The README's length and figures, and the rendering of its terminal recording."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path
from xml.etree import ElementTree

from fabfile.common.resources import RESOURCES_DIR
from tests.support.markdown import code_blocks
from tests.support.terminal_recording import excerpt, render_svg, run_in_terminal

README_FILE = RESOURCES_DIR / "README.md"
README = README_FILE.read_text(encoding="utf-8")
SCRIPTS = [block.text for block in code_blocks(README_FILE) if block.language == "sh"]
COMMANDS = [shlex.split(line, comments=True) for script in SCRIPTS for line in script.splitlines()]


def test_ci_runs_the_readme_test_command() -> None:
    assert "./inv test &" in (RESOURCES_DIR / ".ci/run").read_text().splitlines()
    assert ["./inv", "test"] in COMMANDS


def test_recovery_figures_are_recorded_in_the_benchmarks() -> None:
    benchmarks = (RESOURCES_DIR / "benchmarks/results.md").read_text(encoding="utf-8")
    figures = re.findall(r"\| ([\d.]+) s \| (\d+ of \d+) requests \|", README)
    assert figures
    for seconds, failed in figures:
        assert re.search(rf"\| {re.escape(seconds)} \| \S+ \| {failed} \|", benchmarks)


def test_recording_keeps_colors_drops_status_lines_and_marks_gaps(tmp_path: Path) -> None:
    program = """
from rich.live import Live
with Live("status\\nlines", transient=True) as live:
    for number in range(9):
        live.console.print(f"[red]line {number}", highlight=False)
        live.refresh()
"""
    code, screen = run_in_terminal([sys.executable, "-c", program], {}, tmp_path, timeout=60)
    lines = excerpt("count", screen, start="line 7")
    assert code == 0
    assert [line.plain for line in lines] == ["$ count", "[… 7 lines omitted …]", "line 7", "line 8"]
    assert lines[2].spans
    svg = render_svg(lines)
    assert "line\xa08" in "".join(ElementTree.fromstring(svg).itertext())  # noqa: S314  generated above
    assert re.findall(r"\w+://[^\"]+", svg) == ["http://www.w3.org/2000/svg"]
