"""Render the dashboard's page and its parts as HTML.

The parts are rendered separately, so that an open page receives only those that changed.

All text from hosts is untrusted. The templates escape their output, `sanitize_line` replaces invisible characters, and
the Content Security Policy allows only the dashboard's own script and stylesheet.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from ...common import formatting
from ...health.standbys import describe_writes
from ...session.console.output import substitute_program_name
from .logs import SELECTABLE_UNITS
from .model.metrics import svg_path
from .model.page import Page
from .model.timeline import LANES

TEMPLATE_DIRECTORY = Path(__file__).parent
PARTS = ("headline", "figures", "findings", "hosts", "services", "outages", "backups", "history", "drills")
LEVEL_SYMBOLS = {"ok": "✓", "warn": "!", "bad": "✕", "off": "–"}  # so that status does not depend on color alone


def render_parts(page: Page, read_only: bool) -> dict[str, str]:
    """Return the HTML of each part, by part name."""
    return {
        part: _template_environment().get_template(f"parts/{part}.html.j2").render(page=page, read_only=read_only)
        for part in PARTS
    }


def render_page(page: Page, read_only: bool, drills: tuple[str, ...]) -> str:
    """Return the HTML of the whole page. `drills` lists the drills that can be selected."""
    html: str = (
        _template_environment()
        .get_template("page.html.j2")
        .render(page=page, parts=render_parts(page, read_only), read_only=read_only, drills=drills, units=SELECTABLE_UNITS)
    )
    return html


@cache
def _template_environment() -> Environment:
    env = Environment(
        loader=FileSystemLoader(TEMPLATE_DIRECTORY),
        undefined=StrictUndefined,
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=lambda value: substitute_program_name(formatting.sanitize_line(value)) if type(value) is str else value,
    )
    env.globals |= {"signs": LEVEL_SYMBOLS, "lanes": LANES}
    env.filters |= {
        "seconds": formatting.format_seconds,
        "writes": describe_writes,
        "exact_seconds": formatting.format_exact_seconds,
        "plural": formatting.pluralize,
        "milliseconds": formatting.format_milliseconds,
        "local": formatting.format_local_time,
        "iso": _format_iso_time,
        "line": svg_path,
    }
    return env


def _format_iso_time(at: float) -> Any:
    """Format a Unix time for a `datetime` attribute. Return an empty string if it is out of range."""
    try:
        return datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds")
    except ValueError, OverflowError, OSError:
        return ""
