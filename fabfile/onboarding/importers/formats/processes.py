"""Convert command lines of programs that run without a container."""

from __future__ import annotations

import re
from collections.abc import Sequence

from ....config.services.keys.process import find_shell_syntax
from ..model import ServiceDraft
from ..values import escape_interpolation, to_argv

_PORT_ARGUMENT = re.compile(
    r"(?:--?(?:http-?|listen-?|server-?)?port[= ]|\s-p[= ]?|0\.0\.0\.0:|\s:"
    r"|(?:--(?:bind|listen|addr|address|host)[= ]|\s-b[= ]?)\S*?:)([0-9]{2,5})\b"
)
MIGRATION_COMMAND = re.compile(r"\bmigrat|\bdb:(prepare|setup)\b|\bupgrade heads?\b")
_LOCAL_BIND_OPTION = re.compile(  # an option with a loopback address or a Unix socket; \0 separates arguments
    r"(?<![\w-])((?:--(?:bind|listen|http|addr|address|host)|-b|-l)[= \0]?)"
    r"((?:tcp://)?(?:127\.0\.0\.1|localhost|\[::1\])(?=[:\s\0\"']|$)|unix:[^\s\0\"']+|[\w./-]+\.sock(?:et)?\b)"
)
_QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""")
_SHELL_WORD = re.compile(rf"(?:{_QUOTED.pattern}|\$\{{[^}}]*\}}|[^ \t;&|()])+")
_EXPANSION = re.compile(r"[*?]|\[.+\]|^~|\$[0-9$#@!]")
_ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")
_ALL_INTERFACES = "0.0.0.0"  # noqa: S104 - the host firewall restricts access
_SOCKET_REPLACEMENT_PORT = 8000


def strip_comment(text: str) -> str:
    """Return a shell's command line without its comment, which starts at a word that begins with `#`."""
    start = next((word.start() for word in _SHELL_WORD.finditer(text) if word[0].startswith("#")), None)
    return text if start is None else text[:start].rstrip()


def needs_expansion(text: str) -> bool:
    """Return whether a shell would expand a file name pattern, a `~` or a special parameter in the command line."""
    return any(_EXPANSION.search(_QUOTED.sub("_", word)) for word in _SHELL_WORD.findall(text))


def set_command(draft: ServiceDraft, text: str, key: str) -> None:
    """Set `command` from a shell's command line without a comment. Notes refer to the input key `key`."""
    line = escape_interpolation(text)
    if find_shell_syntax(line) or needs_expansion(text) or _ASSIGNMENT.match(text):
        draft.keys["command"] = ["sh", "-c", f"exec {line}" if _is_single_command(line) else line]
    else:
        draft.keys["command"] = to_argv(line)
    _detect_listen_port(draft, key)


def _is_single_command(line: str) -> bool:
    """Return whether the line is a single command, which the shell can `exec` so that signals reach the program."""
    return not re.search(r"[;&|<>()]|^\s*(cd|exec|export|if|for|while|\.|source)\s|^\S+=", line)


def _detect_listen_port(draft: ServiceDraft, key: str) -> None:
    """Set the listen port from the program's arguments or PORT, and make the program bind to all interfaces."""
    argv = draft.keys["command"] = _bind_to_all_interfaces(draft, draft.keys.get("command", []), key)
    if match := _PORT_ARGUMENT.search(" ".join(argv)):
        draft.listen_port = int(match[1])
    elif (port := draft.env.get("PORT", "")).isdecimal():
        draft.listen_port = int(port)
        del draft.env["PORT"]  # the worker sets PORT from `port`


def _bind_to_all_interfaces(draft: ServiceDraft, argv: Sequence[str], key: str) -> list[str]:
    """Replace local bind addresses in `argv`. They suited a proxy on the same host, but the load balancers are remote."""

    def replace_address(match: re.Match[str]) -> str:
        option, old = match[1], match[2]
        scheme = "tcp://" if "://" in old else ""
        new = scheme + _ALL_INTERFACES
        if re.search(r"^unix:|\.sock", old):
            new += f":{_SOCKET_REPLACEMENT_PORT}"
        draft.note_decision(key, f"changed {old} to {new}, because the load balancers connect from other hosts")
        return f"{option}{new}"

    return _LOCAL_BIND_OPTION.sub(replace_address, "\0".join(argv)).split("\0")
