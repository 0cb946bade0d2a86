"""Confirmation prompts, shared by the CLI that prints them and the dashboard that answers them on a terminal."""

from __future__ import annotations

import re

YES_NO = "[y/N] "
WITH_DEFAULT = "[{default}]: "  # after a question
TYPE_NAME = "Type {name} to continue: "


def expected_answer(output: str) -> str | None:
    """Return the answer that confirms the prompt at the end of `output`, or None if there is no prompt."""
    if output.endswith(YES_NO):
        return "y"
    if re.search(r"\? \[.*\]: \Z", output[-500:]):
        return ""
    before, _, after = TYPE_NAME.partition("{name}")
    match = re.search(rf"{re.escape(before)}(\S+){re.escape(after)}$", output[-500:])
    return match[1] if match else None
