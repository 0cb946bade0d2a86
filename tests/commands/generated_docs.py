"""Collect the generated parts of the docs for `inv docs`: the reference pages, JSON Schemas and guarantees."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from fabfile.common.errors import NexusError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.reference import hosts_json_schema, services_json_schema
from tests.commands.guarantee_docs import render_guarantees, render_invariants
from tests.commands.reference import commands, drills, environment, keys, monitoring

_DOCS = RESOURCES_DIR / "docs"
# The generated sections of hand-written pages: (page, marker, renderer).
_SECTIONS = (
    ("reference/failover.md", "invariants", render_invariants),
    ("development/simulation.md", "guarantees", render_guarantees),
)


@cache
def generated() -> Mapping[Path, str]:
    """Return the expected content of each generated file. Raises NexusError if a document's markers are missing."""
    reference = {
        **commands.command_pages(),
        "hosts.md": keys.hosts_page(),
        "services.md": keys.services_page(),
        "metrics.md": monitoring.metrics_page(),
        "alerts.md": monitoring.alerts_page(),
        "doctor-checks.md": monitoring.doctor_page(),
        "drills.md": drills.drills_page(),
        "environment.md": environment.environment_page(),
    }
    return {
        **{_DOCS / "reference" / name: text for name, text in reference.items()},
        **{_DOCS / name: _replace_section(_DOCS / name, marker, render()) for name, marker, render in _SECTIONS},
        _DOCS / "schema/services.schema.json": _json(services_json_schema()),
        _DOCS / "schema/hosts.schema.json": _json(hosts_json_schema()),
    }


def _json(value: object) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False) + "\n"


def _replace_section(path: Path, name: str, generated_text: str) -> str:
    """Return the document with `generated_text` between its markers `<!-- NAME: … -->` and `<!-- /NAME -->`."""
    text = path.read_text(encoding="utf-8")
    start, end = text.find(f"<!-- {name}:"), text.find(f"<!-- /{name} -->")
    begin = text.find("-->", start) + 3
    if start < 0 or end < begin:
        raise NexusError(f"{path.name}: markers <!-- {name}: --> and <!-- /{name} --> not found", "restore them from git")
    return f"{text[:begin]}\n{generated_text}{text[end:]}"
