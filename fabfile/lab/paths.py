"""Locate the lab's directory and its hosts.yml."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from ..common.paths import home_directory
from ..common.resources import IS_INSTALLED, RESOURCES_DIR

_PROGRAMS = ("examples/hello/hello.py", "examples/visits/visits.py")
# The lab's files: the path relative to its directory -> the shipped original.
EXAMPLE_FILES = {
    "hosts.yml": Path(__file__).with_name("hosts.yml"),
    "services.yml": Path(__file__).with_name("services.yml"),
    **{name: RESOURCES_DIR / name for name in _PROGRAMS},
}


def lab_directory() -> Path:
    """Return the directory of the lab's hosts.yml. The lab's state is in its `.nexus` subdirectory."""
    if not IS_INSTALLED:
        return RESOURCES_DIR
    base = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not base.is_absolute():  # the XDG specification says to ignore relative paths
        base = home_directory(os.environ) / ".local/share"
    return base / "nexus-ops" / "lab"


def ensure_lab_inventory() -> Path:
    """Return the path of the lab's hosts.yml, first creating any example files that are missing."""
    directory = lab_directory()
    for name, original in EXAMPLE_FILES.items():
        if not (directory / name).exists():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(original, directory / name)
    return directory / "hosts.yml"
