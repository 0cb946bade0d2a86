"""Select the lines of a program's output that explain why it failed.

The last line is rarely the cause: servers log their shutdown after it, and most runtimes print the stack after the message.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

MAX_LINES = 20
_MAX_FRAME_LINES = 10  # of a stack that follows its message, where the first frames matter most
_TAIL_LINES = 10
_MAX_LINE_LENGTH = 1000  # some patterns take quadratic time, and a service must not be able to stall the worker
_TRACEBACK = "Traceback (most recent call last):"
_CHAINED = ("The above exception was the direct cause", "During handling of the above exception")
COLOR = re.compile(r"\x1b\[[0-9;]*m")
# Lines that report a consequence of the failure (gunicorn, npm, Docker), and frames inside Python and Node.js.
_NOISE = re.compile(
    r"Handling signal: |Worker exiting|Shutting down: Master|Worker failed to boot|App failed to load"
    r"|Worker \(pid:\d+\) (exited with code|was sent SIGTERM)|^npm (ERR!|error) (Lifecycle|A complete log|command|path)"
    r"|docker.* --help|No such container: |^Node\.js v\d|^\s+File \"<frozen |^\s+at .*\bnode:[^{]*$"
    r"|^nexus-svc-[\w.-]+$"  # Docker prints the name of a container that it stops
)
# The first line of a report by Go, Rust, Node.js or Java, Ruby and PHP.
_STACK_HEAD = re.compile(
    r"^(panic|fatal error): |^thread '.*panicked at|^(Exception in thread \".*\" |Caused by: |Uncaught )?"
    r"[\w.$]*(Error|Exception)( \[\w+\])?(:|$)|\.rb:\d+:in .*\([\w:]+\)$|^(PHP )?(Fatal|Parse) error: "
)
_ERROR_WORD = re.compile(r"\b(error|fatal|emerg|critical|failed|cannot)\b", re.IGNORECASE)
_FATAL_WORD = re.compile(r"\b(fatal|emerg|critical)\b", re.IGNORECASE)
_POINTER = re.compile(r"\s*[~^]+")


@dataclass(frozen=True, slots=True)
class Excerpt:
    """Part of a log. `headline` is its most informative line, and `has_error` is false if it is merely the log's end."""

    lines: tuple[str, ...] = ()
    headline: str = ""
    has_error: bool = False


def select_excerpt(output: Sequence[str]) -> Excerpt:
    """Return the last stack trace in the output of one process, or else its last lines. About MAX_LINES at most."""
    lines = [line for text in output if (line := COLOR.sub("", text)[:_MAX_LINE_LENGTH].rstrip())]
    traceback, rest = _last_traceback(lines)
    rest = [line for line in rest if not _NOISE.search(line) and line not in traceback[-1:]]
    fatal = [line for line in rest if _FATAL_WORD.search(line)]
    if heads := [n for n, line in enumerate(rest) if _STACK_HEAD.search(line)]:
        head = heads[-1]
        # Node.js first prints the file, the source line and a pointer into it.
        has_source = head >= 3 and _POINTER.fullmatch(rest[head - 1]) and not rest[head - 3].startswith("node:")
        shown = rest[head - 3 if has_source else head : head + 1 + _MAX_FRAME_LINES]
        later = [line for line in fatal[-1:] if line in rest[head + 1 :]]
        return Excerpt((*shown, *(line for line in later if line not in shown)), [rest[head], *later][-1], True)
    if traceback:
        # What follows may be the rest of the exception's message, or the real cause after an exception that was handled.
        continued = [line for line in rest[:2] if not line.startswith("[") and line not in traceback[-1]]
        following = dict.fromkeys((*continued, *fatal[-1:]))
        return Excerpt((*traceback, *following), [traceback[-1], *fatal][-1], True)
    tail = rest[-_TAIL_LINES:]
    errors = fatal or [line for line in tail if _ERROR_WORD.search(line)]
    headline = (errors or tail or [""])[-1]
    return Excerpt(tuple(tail if headline in tail or not tail else [headline, "...", *tail]), headline, bool(errors))


def _last_traceback(lines: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the last Python traceback, preceded by the exception that caused it, and the ordinary lines after it."""
    traceback, rest, block, cause = list[str](), list[str](), list[str](), list[str]()
    for line in lines:
        if line.endswith(_TRACEBACK):
            block = [_TRACEBACK]
        elif line.startswith(_CHAINED):
            cause = cause or [*traceback[-1:], line]
        elif not block:
            rest.append(line)
        elif line[0].isspace():
            if not (_NOISE.search(line) or _POINTER.fullmatch(line)):
                block.append(line)
        elif not line.startswith("["):  # otherwise another process has logged in between
            if not _NOISE.search(line):
                keep = MAX_LINES - 6
                frames = ["  ...", *block[-keep:]] if len(block) > keep + 2 else block[1:]
                traceback, rest = [*cause, _TRACEBACK, *frames, line], []
            block, cause = [], []
    return traceback, [*rest, *block]
