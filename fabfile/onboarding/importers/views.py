"""Print the notes and next steps of an import."""

from __future__ import annotations

import textwrap

from ...session.console.output import print_message
from .convert import ImportResult

_LINE_WIDTH = 120


def print_import_notes(result: ImportResult) -> None:
    """Print a table of the notes, the ignored keys, and the steps to take before the first deploy."""
    rows = [(note.kind, note.service or "-", note.key, note.text) for note in result.notes]
    widths = [max([len(title), *(min(len(row[n]), 30) for row in rows)]) for n, title in enumerate(("", "service", "key"))]
    if rows:
        _print_row(("", "service", "key", "note"), widths)
    for row in rows:
        _print_row(row, widths)
    if result.ignored_keys:
        _print_wrapped("ignored (not needed or built in): ", ", ".join(result.ignored_keys))
    for step in result.next_steps:
        print_message(f"before the first deploy: {step}")


def _print_row(cells: tuple[str, str, str, str], widths: list[int]) -> None:
    prefix = "  ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=False)) + "  "
    _print_wrapped(prefix, cells[3])


def _print_wrapped(prefix: str, text: str) -> None:
    indent = " " * min(len(prefix), 60)
    for line in textwrap.wrap(
        text, max(_LINE_WIDTH, len(prefix) + 40), initial_indent=prefix, subsequent_indent=indent, break_on_hyphens=False
    ) or [prefix]:
        print_message(line)
