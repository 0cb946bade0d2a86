"""Split a Dockerfile into instructions."""

from __future__ import annotations

import re

_BACKTICK_ESCAPE = re.compile(r"(?i)(\s*#[^=\n]*=.*\n)*\s*#\s*escape\s*=\s*`")
_HERE_DOCUMENT = re.compile(r"""<<-?["']?(\w+)""")


def logical_lines(dockerfile: str | bytes) -> list[str]:
    """Return the lines with continuations joined, and without comments.

    The content of here-documents is included. Safety checks need that, because Docker may read it as instructions.
    """
    text = (dockerfile if isinstance(dockerfile, str) else dockerfile.decode(errors="replace")).removeprefix("\ufeff")
    escape = "`" if _BACKTICK_ESCAPE.match(text) else "\\"
    lines = (line.rstrip() for line in text.split("\n") if line.strip() and not line.lstrip().startswith("#"))
    return [line.strip() for line in "\n".join(lines).replace(f"{escape}\n", "").split("\n") if line]


def instructions(dockerfile: str) -> list[str]:
    """Return the `logical_lines` without here-documents."""
    lines = logical_lines(dockerfile)
    last_line = {line: number for number, line in enumerate(lines)}
    found, terminator = [], ""
    for number, line in enumerate(lines):
        if terminator:
            terminator = "" if line == terminator else terminator
        elif (start := _HERE_DOCUMENT.search(line)) and last_line.get(start[1], 0) > number:  # not a shift, as in 1<<20
            terminator = start[1]
            found.append(line[: start.start()])
        else:
            found.append(line)
    return found
