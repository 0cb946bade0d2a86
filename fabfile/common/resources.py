"""Paths of the templates, scripts and data files shipped with the package.

They are next to the package in a checkout, and inside it when it is installed.
"""

from __future__ import annotations

from pathlib import Path

import nexus_agents

_PACKAGE_DIR = Path(__file__).resolve().parents[1]
IS_INSTALLED = (_PACKAGE_DIR / "templates").is_dir()  # a wheel has the resources inside the package
RESOURCES_DIR = _PACKAGE_DIR if IS_INSTALLED else _PACKAGE_DIR.parent
TEMPLATES_DIR = RESOURCES_DIR / "templates"
REMOTE_DIR = RESOURCES_DIR / "remote_agents"
SCRIPTS_DIR = REMOTE_DIR / "scripts"
DEVELOPER_COMMANDS = RESOURCES_DIR / "tests" / "commands"  # exists only in a checkout
PINS_FILE = _PACKAGE_DIR / "session/artifacts/pins.json"  # checksums of Consul's and Caddy's builds
AGENT_SOURCES_DIR = Path(nexus_agents.__file__).parent
