"""Compare text with the golden files in tests/golden.

`NEXUS_GOLDEN=write` regenerates the files. Review the diff like any other change.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from fabfile.common.resources import RESOURCES_DIR

GOLDEN_DIR = RESOURCES_DIR / "tests/golden"


def assert_golden(path: Path, text: str) -> None:
    """Fail unless the file contains exactly `text`."""
    if os.environ.get("NEXUS_GOLDEN") == "write":
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    assert path.is_file(), f"{path.name} is missing; NEXUS_GOLDEN=write creates it"
    assert text == path.read_text(encoding="utf-8"), f"{path.name} differs; if that is intended, set NEXUS_GOLDEN=write"


def assert_golden_directory(directory: Path, texts: Mapping[str, str]) -> None:
    """Fail unless the directory contains exactly these files. The keys of `texts` are relative paths."""
    if os.environ.get("NEXUS_GOLDEN") == "write" and directory.exists():
        shutil.rmtree(directory)
    for name, text in texts.items():
        assert_golden(directory / name, text)
    assert {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()} == set(texts)
