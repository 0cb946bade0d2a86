"""Hints name the running program, and other text stays unchanged."""

from __future__ import annotations

import pytest

from fabfile.cli.namespace import namespace
from fabfile.console.output import substitute_program_name


def test_every_command_is_recognized() -> None:
    names = [word for name, aliases in namespace().task_names.items() for word in (name, *aliases)]
    for name in (*names, "--help", "--list"):
        assert substitute_program_name(f"run `./inv {name}` or inv {name}.", "x") == f"run `x {name}` or x {name}."


@pytest.mark.parametrize(
    "text",
    ["volume.remove inv --host w1", "service inv is down", "inv w1 w2", "build: inv assets", "inv deployed", "a.inv status"],
)
def test_names_and_other_commands_are_unchanged(text: str) -> None:
    assert substitute_program_name(text, "nexus") == text
