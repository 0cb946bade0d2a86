"""Dashboard actions: only known commands on known names, with their usual confirmation prompts."""

from __future__ import annotations

import pytest

from fabfile.cli.namespace import namespace
from fabfile.common.errors import InputError
from fabfile.observe.dashboard.model.actions import ACTIONS, AllowedNames, build_action_argv
from fabfile.session.console.prompts import expected_answer

ALLOWED = AllowedNames({"web": "web", "api": "default_api"}, ("w1",), ("kill-primary",))


@pytest.mark.parametrize(
    ("action", "values", "expected"),
    [
        ("restart", ["web"], "service.restart web"),
        ("scale", ["web", "3"], "service.scale web 3"),
        ("scale", ["api", "3"], "service.scale default_api 3"),
        ("drain", ["w1"], "host.drain w1"),
        ("undrain", ["w1"], "host.undrain w1"),
        ("drill-plan", ["kill-primary"], "chaos.kill-primary --dry-run"),
        ("drill", ["kill-primary"], "chaos.kill-primary"),
    ],
)
def test_action_maps_to_an_existing_command_without_yes(action: str, values: list[str], expected: str) -> None:
    argv = build_action_argv(ALLOWED, action, values)
    assert " ".join(argv) == expected
    assert argv[0] in namespace().task_names
    assert "--yes" not in argv


def test_every_action_is_covered() -> None:
    assert set(ACTIONS) == {"restart", "scale", "drain", "undrain", "drill-plan", "drill"}


@pytest.mark.parametrize(
    ("action", "values"),
    [
        ("destroy", ["web"]),
        (None, ["web"]),
        (["restart"], ["web"]),
        ("restart", []),
        ("restart", ["web", "web"]),
        ("restart", ["--yes"]),
        ("restart", ["w1"]),
        ("restart", "web"),
        ("scale", ["web", "-1"]),
        ("scale", ["web", "--yes"]),
        ("drill", ["gameday"]),
        ("drain", [None]),
    ],
)
def test_unknown_action_or_value_is_rejected(action: object, values: object) -> None:
    """A request cannot pass an option, another command, or a name that the page did not offer."""
    with pytest.raises(InputError):
        build_action_argv(ALLOWED, action, values)


@pytest.mark.parametrize(
    ("output", "question"),
    [
        ("plan\nDo this to prod? [y/N] ", "y"),
        ("It is lost. Type prod to continue: ", "prod"),
        ("Do it? [y/N] y\n", None),
        ("", None),
        ("text", None),
    ],
)
def test_prompt_is_detected_only_at_the_end_of_the_output(output: str, question: str | None) -> None:
    assert expected_answer(output) == question
