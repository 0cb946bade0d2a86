"""Describe the available drills for `chaos.list`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from rich.console import Console
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from ...session.console.output import substitute_program_name
from ..faults.model import Fault
from ..limits import DrillGuarantee

_MAX_WIDTH = 100


def fault_json(fault: Fault, table: Mapping[str, DrillGuarantee]) -> dict[str, Any]:
    """Return a fault and its guarantees for `chaos.list --json`."""
    arguments = [
        {"name": a.name, "default": a.default, "description": a.description, "expected": a.expected} for a in fault.arguments
    ]
    return {
        "name": fault.name,
        "description": fault.description,
        "measures": fault.measures,
        "targets": list(fault.target_kinds),
        "default": fault.default_target,
        "ttl_s": fault.ttl,
        "capabilities": list(fault.capabilities),
        "arguments": arguments,
        "guarantees": {key: asdict(table[key]) for key in _guarantee_titles(fault)},
    }


def _guarantee_titles(fault: Fault) -> dict[str, str]:
    """Map each guarantee key to its condition. The default guarantee comes first, with an empty condition."""
    return {fault.guarantee_key(): "", **{fault.guarantee_key(case): case.title for case in fault.special_cases}}


def show_faults(faults: Sequence[Fault], table: Mapping[str, DrillGuarantee], console: Console) -> None:
    """Print each fault with its guarantees, targets and options."""
    width = min(console.width, _MAX_WIDTH)
    for fault in faults:
        console.print(Text(f"chaos.{fault.name}", style="bold"))
        grid = Table.grid(padding=(0, 2, 0, 0))
        for name, text in _fault_rows(fault, table):
            grid.add_row(Text(name, "dim"), Text(substitute_program_name(text)))
        console.print(Padding(grid, (0, 0, 1, 2)), width=width)


def _fault_rows(fault: Fault, table: Mapping[str, DrillGuarantee]) -> Iterator[tuple[str, str]]:
    yield "action", fault.description
    yield "measures", fault.measures
    for key, title in _guarantee_titles(fault).items():
        yield "" if title else "guarantee", (f"{title}: " if title else "") + table[key].text
    targets = ", ".join(fault.target_kinds)
    undo = f"undone by the host after {fault.ttl} s" if fault.ttl else "no automatic undo"
    yield "target", f"{targets} (default: {fault.default_target}); {undo}"
    for argv in fault.commands:
        yield "runs", f"inv {' '.join(argv).removeprefix('-')}"
    for argument in fault.arguments:
        yield f"--{argument.name}", f"{argument.description} (default: {argument.default}); must be {argument.expected}"
    if fault.capabilities:
        yield "requires", ", ".join(fault.capabilities)
