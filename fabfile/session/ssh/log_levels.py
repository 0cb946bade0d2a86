"""Recognize the level that a line of an application's log names. The patterns suit both Python and journalctl's PCRE."""

from __future__ import annotations

import re

# Syslog severity names, indexed by number: https://www.rfc-editor.org/rfc/rfc5424#section-6.2.1
PRIORITIES = ("emerg", "alert", "crit", "err", "warning", "notice", "info", "debug")

# By priority: the names of the level, its numbers in pino and Bunyan, and the starts of lines that imply it.
_LEVELS = {
    2: ("fatal|panic|critical|crit|emerg|emergency|ftl", "60", r"panic: |fatal error: |PHP (?:Fatal|Parse) error"),
    3: (
        "error|err|severe",
        "50",
        r'Traceback \(most recent| +File "[^"]+", line \d|error: |fail: '
        # Docker prints the excluded line whenever a unit removes a container that does not exist.
        r"|(?!Error: No such container: nexus-)(?:Uncaught )?[\w.:]*(?:Error|Exception)(?:: | \(|$)",
    ),
    4: ("warning|warn|wrn", "40", r"PHP Warning|warn(?:ing)?: "),
    5: ("notice", "", ""),
    6: ("info|inf|log|debug|dbg|trace", "[123]0", ""),
}
_MAX_OFFSET = 300  # characters before the level; a later word is part of the message


def _pattern(names: str, numbers: str, starts: str) -> str:
    values = "|".join(filter(None, (f"(?i:{names})", numbers)))
    forms = [
        rf"(?:(?<![^\s\[<(|:])|(?<=[a-z]\.)|(?<=\dm))(?:{names.upper()})(?![\w/.=-])",  # ERROR, production.ERROR, in color
        rf"\[(?:\w+:)?(?i:{names})\]",  # [error], [php:error]
        rf"(?<![^\s\"{{.])(?i:(?:log_?)?level(?:name)?|lvl|severity)\"?[=:] ?\"?(?:{values})\b",
        *([f"^(?:{starts})"] if starts else []),
    ]
    return "|".join(forms)


_PATTERNS = {priority: _pattern(*level) for priority, level in _LEVELS.items()}
_FIRST_LEVEL = rf"^(?>.{{0,{_MAX_OFFSET}}}?(?={'|'.join(_PATTERNS.values())}))"  # in `INFO no ERROR found`, that is INFO
_NAMED = re.compile(f"{_FIRST_LEVEL}(?:{'|'.join(f'({pattern})' for pattern in _PATTERNS.values())})")


def named_priority(message: str) -> int:
    """Return the priority of the first level that the message names, or the lowest priority."""
    match = _NAMED.match(message)
    return [*_PATTERNS][match.lastindex - 1] if match and match.lastindex else len(PRIORITIES) - 1


def priority_pattern(lowest: str, grep: str = "") -> str:
    """Return journalctl's `--grep` for the messages that name this priority or a more severe one, and also match `grep`."""
    levels = "|".join(pattern for priority, pattern in _PATTERNS.items() if priority <= PRIORITIES.index(lowest))
    also = f"^(?=(?s:.*?)(?{'i' if grep == grep.lower() else ''}:{grep}))" if grep else ""  # as journalctl treats case
    return f"{also}{_FIRST_LEVEL}(?:{levels or '(?!)'})"
