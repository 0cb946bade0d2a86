"""Check the history of the primaries."""

from __future__ import annotations

from collections.abc import Sequence

from fabfile.health.history import PrimaryAction, find_action_violations


def check_history(actions: Sequence[PrimaryAction], clock_error: float = 0.5) -> tuple[str, ...]:
    """Return the text of each violation that `find_action_violations` finds."""
    return tuple(violation.text for violation in find_action_violations(actions, clock_error))
