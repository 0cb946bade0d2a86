"""Conversion of an imported command string to argv."""

from __future__ import annotations

import pytest

from fabfile.onboarding.importers.values import to_argv


@pytest.mark.parametrize("text", ["exit 0", "test -e /ready", "kill -0 1"])
def test_shell_builtin_is_wrapped_in_shell(text: str) -> None:
    assert to_argv(text, for_shell=True) == ["sh", "-c", text]


def test_plain_program_needs_no_shell() -> None:
    assert to_argv("tester -q", for_shell=True) == ["tester", "-q"]
