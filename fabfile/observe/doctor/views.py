"""Print a diagnosis, most severe finding first."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Sequence

from rich.text import Text

from nexus_agents.protocol.call_messages import LinkState

from ...common.formatting import format_local_time
from ...config.placement.outages import outage_table
from ...health.backups import BACKUP_COLUMNS, backup_rows
from ...health.problems import Severity
from ...session.console.output import print_message, print_table, substitute_program_name
from ...session.console.terminal import create_console
from ...session.network.links import Link
from .model import Diagnosis, Finding

_INDENT = 9  # width of the severity column
_MAX_WIDTH = 120
_CELL_WIDTH = 8  # including the gap
_MAX_LABEL_WIDTH = 22  # leaves room for seven hosts in 80 columns
_LINK_LABELS = {LinkState.LARGE_PACKETS_LOST: "MTU", LinkState.FILTERED: "blocked"}
_STYLES = {Severity.DOWN: "bold red", Severity.BROKEN: "red", Severity.SOON: "yellow", Severity.UNKNOWN: "yellow"}


def show_diagnosis(diagnosis: Diagnosis) -> None:
    """Print the headline and then each finding. Commands are not wrapped, so that they can be copied."""
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH) - 1
    print(substitute_program_name(diagnosis.headline(width)), end="\n\n" if diagnosis.findings else "\n")
    for finding in diagnosis.findings:
        _show_finding(finding, width)
    if table := outage_table(diagnosis.outages):
        print()
        print_table(table[0], table[1:])
    if diagnosis.backups:
        print()
        print_table(BACKUP_COLUMNS, backup_rows(diagnosis.backups))
    if diagnosis.links:
        print("", *render_link_matrix(diagnosis.links, width), sep="\n")
    fixable = len(diagnosis.fixable)
    if fixable:
        print_message(f"inv doctor --fix can fix {fixable} of these (it asks for confirmation)")


def render_link_matrix(links: Sequence[Link], width: int) -> list[str]:
    """Return the lines of a matrix with a row for each source, or only a summary if it is wider than `width`."""
    names = list(dict.fromkeys((*(link.source for link in links), *(link.target for link in links))))
    working = sum(link.state is LinkState.UP for link in links)
    summary = f"mesh: {working} of {len(links)} tested links are up"
    headers, labels = names, names
    if any(len(name) >= _CELL_WIDTH for name in names):
        headers = [str(number) for number in range(1, len(names) + 1)]
        labels = [f"{header} {name}" for header, name in zip(headers, names, strict=True)]
        labels = [label if len(label) <= _MAX_LABEL_WIDTH else f"{label[: _MAX_LABEL_WIDTH - 1]}…" for label in labels]
    label_width = max(map(len, labels)) + 1
    if label_width + _CELL_WIDTH * len(names) > width:
        return [f"{summary}; --json lists them"]
    cells = {(link.source, link.target): _link_cell(link) for link in links} | {(name, name): "-" for name in names}
    rows = [headers, *([cells.get((source, target), "?") for target in names] for source in names)]
    return [
        f"{summary} (round trip in ms, from row to column)",
        *(
            label.ljust(label_width) + "".join(cell.rjust(_CELL_WIDTH) for cell in row)
            for label, row in zip(("", *labels), rows, strict=True)
        ),
    ]


def _link_cell(link: Link) -> str:
    if link.state is LinkState.UP:
        return f"{(link.round_trip or 0) * 1000:.1f}"
    return _LINK_LABELS.get(link.state, "down")


def _show_finding(finding: Finding, width: int) -> None:
    since = "" if finding.since is None else f" (since {format_local_time(finding.since, '%Y-%m-%d %H:%M')})"
    lines = textwrap.wrap(
        substitute_program_name(finding.line) + since,
        max(width - _INDENT, 30),
        break_long_words=False,
        break_on_hyphens=False,
    ) or [""]
    terminal = create_console()
    text = Text.assemble((finding.severity.label.ljust(_INDENT), _STYLES.get(finding.severity, "")), lines[0])
    terminal.print(text, soft_wrap=True)
    for line in (*lines[1:], *(f"> {substitute_program_name(step)}" for step in finding.fix_steps)):
        terminal.print(Text(" " * _INDENT + line), soft_wrap=True)
