"""Write benchmarks/results.md. Each benchmark has one section, which its next run replaces."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fabfile.common.atomic_write import write_atomically
from tests.bench.harness.report import render_section, replace_section
from tests.bench.harness.tools import ROOT

BENCHMARKS = ROOT / "benchmarks" / "results.md"


def write_section(command: str, parts: Sequence[str], path: Path) -> None:
    """Replace the command's section. Raises ValueError if the section has no end marker."""
    document = path.read_text(encoding="utf-8") if path.exists() else ""
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, replace_section(document, command, render_section(command, parts)).encode(), 0o644)
