"""Track whether the running command prints every detail."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

_flags: list[bool] = []  # one per running command, because a command can call another


def is_verbose() -> bool:
    """Return whether --verbose was given, or NEXUS_VERBOSE is set to anything but 0."""
    return any(_flags) or os.environ.get("NEXUS_VERBOSE", "") not in ("", "0")


@contextmanager
def verbose_output(enabled: bool) -> Iterator[None]:
    """Apply the value of --verbose during the block, in all threads."""
    _flags.append(enabled)
    try:
        yield
    finally:
        _flags.pop()
