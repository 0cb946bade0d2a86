"""Rules for the sandboxes of all system units."""

from __future__ import annotations

import re

from fabfile.common.resources import AGENT_SOURCES_DIR, TEMPLATES_DIR


def test_no_root_unit_drops_all_capabilities() -> None:
    """A service with `user: root` could leave its own sandbox through /proc/PID/root of such a process."""
    units = {path.name: path.read_text() for path in (TEMPLATES_DIR / "systemd").glob("*.service.j2")}
    as_root = [name for name, text in units.items() if not re.search(r"^(User=(?!root)|DynamicUser=yes)", text, re.M)]
    assert as_root
    assert [name for name in as_root if "\nCapabilityBoundingSet=\n" in units[name]] == []


def test_no_transient_unit_drops_all_capabilities() -> None:
    assert [path.name for path in AGENT_SOURCES_DIR.rglob("*.py") if '"CapabilityBoundingSet="' in path.read_text()] == []
