"""Render the invariants for docs/how-it-works.md#what-is-guaranteed, and their tests for docs/development/simulation.md."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator

from fabfile.health.guarantees import GUARANTEES, TRACE_GUARANTEES, Guarantee


def render_invariants() -> str:
    """Return a Markdown list with the statement of each guarantee."""
    return "\n" + "".join(_item(guarantee.id, guarantee.statement) + "\n" for guarantee in GUARANTEES.values()) + "\n"


def render_guarantees() -> str:
    """Return Markdown with one heading per guarantee, followed by how it is tested."""
    return "\n" + "".join(f"{line}\n" for guarantee in GUARANTEES.values() for line in _lines(guarantee))


def _lines(guarantee: Guarantee) -> Iterator[str]:
    yield f"### {guarantee.id}\n"
    yield _item("Invariant", guarantee.statement)
    yield _item("Checkers", _code_list((*guarantee.invariants, *guarantee.checked_by)))
    yield _item("Mutants", "; ".join(guarantee.mutants))
    yield _item("Drills", _code_list(guarantee.drills))
    if guarantee.id in TRACE_GUARANTEES:
        yield _item("On a cluster", "`nexus verify --history`")
    yield ""


def _item(label: str, text: str) -> str:
    return textwrap.fill(f"- **{label}:** {text}.", width=120, subsequent_indent="  ", break_on_hyphens=False)


def _code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
