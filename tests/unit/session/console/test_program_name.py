"""Hints name the running program, and other text stays unchanged."""

from __future__ import annotations

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.cli.namespace import namespace
from fabfile.common.errors import InputError
from fabfile.session.console.command import command
from fabfile.session.console.output import substitute_program_name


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


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("fix it, then run inv service.deploy", "fix it, then run inv service.deploy --env pr-1"),
        ("inv plan; inv deploy.", "inv plan --env pr-1; inv deploy --env pr-1."),
        ("inv deploy plan.bin --env pr-1", "inv deploy plan.bin --env pr-1"),
        ("inv deploy --hosts all", "inv deploy --hosts all"),
        ("inv status", "inv status"),
    ],
)
def test_hint_never_leads_from_an_environment_to_the_original(
    hint: str, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    @command()
    def fail(c: Context, env: str = "") -> None:
        raise InputError(["failed"], hint)

    with pytest.raises(Exit):
        fail(Context(), env="pr-1")
    assert capsys.readouterr().err.endswith(f"hint: {expected}\n")
    assert substitute_program_name(hint) == hint


def test_quoted_log_lines_are_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fabfile.session.console.output.environment", "staging")
    log = "  | Running: inv deploy failed; see docs/guides/domains.md\n"
    assert substitute_program_name(f"{log}hint: inv deploy", "x") == f"{log}hint: x deploy --env staging"
