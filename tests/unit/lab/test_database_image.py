"""The recipe of the lab's database image."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import NexusError
from tests.e2e.support import database_image


def test_image_tag_changes_with_the_recipe(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    before = database_image.image_tag()
    assert before == database_image.image_tag()
    assert before.startswith("nexus-lab-postgres:")
    monkeypatch.setattr(database_image, "EXCLUDED_PATHS", ())
    assert database_image.image_tag() != before
    monkeypatch.undo()
    for name in database_image._RECIPE_FILES:
        (tmp_path / name).write_text("#!/bin/sh\n")
    monkeypatch.setattr(database_image, "_RECIPE_DIRECTORY", tmp_path)
    assert database_image.image_tag() != before


def test_package_installation_creates_no_database() -> None:
    """Docker would copy a database in the image into the volume, so the setting must precede the installation."""
    command = database_image.bootstrap_command("bookworm")
    assert command[-2:] == ["bookworm", "-"]
    hooks = [arg for arg in command if arg.startswith("--essential-hook=")]
    assert "create_main_cluster = false" in hooks[-1]


def test_image_is_not_built_without_a_running_lab(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(database_image.engine, "find_engine", lambda _: None)
    with pytest.raises(NexusError, match="the lab is not running"):
        database_image.ensure_database_image(print, root=tmp_path)
