"""Read the steps of a Markdown page that a user follows, and compare the output that it shows with real output.

An `sh` block is a command, and a `text` block after it is its output. Any other block is a file, named by the comment
in its first line. `<!-- test: WORD ... -->` before a command marks what the prose asks the user to do.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

_BLOCK = re.compile(r"(?ms)^(?:<!-- test: ([^\n]*) -->\s+)?```(\w+)\n(.*?)^```$")
# Table rules, the lab's platform, and the number of instances on a host, as in `host2(2)`.
_VARIABLE = re.compile(r"─+|\b(?:debian|ubuntu|amd64|arm64)\b|\(\d+\)")
_FIGURE = re.compile(r"SHA256:\S+|\b[0-9a-f]{7,}\b|\d+(?:[.:]\d+)*(?: ?(?:[kKMG]i?B|ms|s)\b)?")


@dataclass(frozen=True)
class File:
    name: str
    content: str


@dataclass(frozen=True)
class Command:
    """A shell script, the words of its `test:` comment, and the output that the page shows."""

    script: str
    marks: tuple[str, ...] = ()
    output: str = "..."


def read_steps(page: str) -> list[File | Command]:
    """Return the files and commands of a Markdown text, in order."""
    steps: list[File | Command] = []
    for marks, language, body in _BLOCK.findall(page):
        if language == "sh":
            steps.append(Command(body, tuple(marks.split())))
        elif language == "text":
            assert isinstance(steps[-1], Command), f"output without a command: {body}"
            steps[-1] = replace(steps[-1], output=body)
        else:
            assert body.startswith("# "), f"a file without a name: {body}"
            steps.append(File(body.split()[1], body))
    return steps


def output_matches(shown: str, real: str) -> bool:
    """Compare two outputs, ignoring figures, digests, spacing and line breaks. `...` in `shown` matches any text."""
    pattern = ".*".join(re.escape(_normalize(part)) for part in shown.split("..."))
    return re.fullmatch(pattern, _normalize(real)) is not None


def _normalize(text: str) -> str:
    return _FIGURE.sub("#", " ".join(_VARIABLE.sub("", text).split()))
