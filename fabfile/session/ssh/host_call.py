"""Make a call from the table `nexus_agents.protocol.calls` on a host, as root and in one round trip."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from types import NoneType
from typing import Any, NamedTuple, cast

from nexus_agents.protocol.call_rows import Call, Shell, Stream
from nexus_agents.protocol.codec import decode, encode, try_decode

from ...common.errors import HostError, parsing_host_data
from ...common.scripts import PYTHON_BOOTSTRAP, bundle_python_script, load_shell_script
from ...config.model.cluster import Host
from ..facts.paths import AGENT_ZIPAPP
from .errors import checked, command_error
from .execute import CommandLimits, CommandResult
from .remote import Remote

# A deploy requires this path, because the units use it. No handler needs the host's site-packages, and skipping them
# saves milliseconds. File names are UTF-8, whatever the locale of the SSH session is.
_PYTHON = ("/usr/bin/python3", "-I", "-S", "-X", "utf8")


class CallFailedError(HostError):
    """A call exited with an error, or lost its connection. The attribute `ended` has the exit code and the output."""

    def __init__(self, host: Host, ended: CommandResult) -> None:
        error = command_error(host, ended)
        super().__init__(error.host, error.reason, error.hint)
        self.ended = ended


class EncodedCall(NamedTuple):
    """The command line of a call, and the start of its stdin: the handler's source if it is sent, and the message."""

    argv: list[str]
    stdin: list[bytes]

    def as_one_command(self) -> tuple[str, ...]:
        """Return a command line that needs no stdin. Every user of the host can read it, so it must contain no secret."""
        return ("sh", "-c", 'printf %s "$0" | "$@"', b"".join(self.stdin).decode(), *self.argv)


def call[Request, Result](
    remote: Remote,
    row: Call[Request, Result],
    request: Request,
    *,
    data: Iterable[bytes] = (),
    on_event: Callable[[Result], None] = lambda _: None,
    timeout: float | None = None,
    zipapp: str | None = None,
) -> Result:
    """Make a call, and return its result. The result's types are checked, but its values come from the host.

    Args:
        data: What follows the request on stdin.
        on_event: Called with each event as it arrives, if the row has events.
        timeout: Replaces the row's, for a call whose duration depends on the request.
        zipapp: The path of other agents than the installed ones.

    Raises:
        CallFailedError: The handler failed, or the connection was lost while it ran.
        HostError: The host is unreachable, the call exceeded a limit, or its output is invalid.
    """
    result_type, last_event = row.result(), None

    def read_event(line: str) -> None:
        nonlocal last_event
        if (event := try_decode(result_type, line)) is not None:
            last_event = event
            on_event(event)

    on_line = read_event if row.has_events else None
    ended = stream_call(remote, row, request, data=data, on_line=on_line, timeout=timeout, zipapp=zipapp)
    if ended.code:
        raise CallFailedError(remote.host, ended)
    if result_type is NoneType:
        return cast(Result, None)
    if result_type is str:
        return cast(Result, ended.stdout.decode("utf-8", "replace"))
    if last_event is not None:
        return last_event
    with parsing_host_data(remote.host.name, row.subject):
        # A handler with events omits a result that has only defaults.
        return decode(result_type, "{}" if row.has_events else ended.stdout)


def stream_call[Request](
    remote: Remote,
    row: Stream[Request],
    request: Request,
    *,
    data: Iterable[bytes] = (),
    on_line: Callable[[str], None] | None = None,
    on_chunk: Callable[[bytes], None] | None = None,
    wrapper: Sequence[str] = (),
    timeout: float | None = None,
    zipapp: str | None = None,
) -> CommandResult:
    """Make a call whose output the caller interprets. A nonzero exit code is returned in the result, not raised.

    `on_line` and `on_chunk` are as in `Remote.run`, and `wrapper` is a command that starts the program, such as `timeout`.
    The other arguments are as in `call`.

    Raises:
        HostError: The host is unreachable, or the call exceeded a limit.
    """
    if remote.cluster.deploy_key:  # the gate has its own copy of each handler, and its own time limits
        (argv, start), wrapper = _encode_request(row, request), ()
    else:
        argv, start = encode_call(row, request, zipapp)
    stdin = chain(start, data) if start else data
    if row.repeat and iter(stdin) is stdin:  # a second attempt reads it again
        stdin = list(stdin)
    limit = call_limits(row, timeout)
    return remote.run([*wrapper, *argv], stdin, on_line=on_line, on_chunk=on_chunk, repeat=row.repeat, limit=limit)


def call_for_lines[Request](remote: Remote, row: Stream[Request], request: Request) -> list[str]:
    """Make a call, and return the lines of its output. Raises HostError if it fails."""
    return checked(remote.host, stream_call(remote, row, request)).stdout.decode("utf-8", "replace").splitlines()


def call_limits(row: Stream[Any], timeout: float | None = None) -> CommandLimits:
    """Return the row's limits. `timeout` replaces its own."""
    limits = CommandLimits.from_idle_timeout(timeout or row.timeout)
    return CommandLimits(limits.idle_timeout, row.total_timeout or limits.total_timeout, row.max_output)


def encode_call[Request](row: Stream[Request], request: Request, zipapp: str | None = None) -> EncodedCall:
    """Return what the host receives for a call."""
    words, lines = _encode_request(row, request)
    if isinstance(row, Shell):
        return _encode_shell(row, words)
    if not row.sent:
        return EncodedCall([*_PYTHON, zipapp or AGENT_ZIPAPP, *words], lines)
    program = bundle_python_script(row.module, row.function, takes_json=isinstance(row, Call))
    return EncodedCall([*_PYTHON, "-c", PYTHON_BOOTSTRAP, *words[1:]], [program, *lines])


def _encode_request[Request](row: Stream[Request], request: Request) -> EncodedCall:
    """Return the row's usage with the request's values, and the line of its message if it has one."""
    fields: dict[str, object] = request._asdict() if hasattr(request, "_asdict") else {"message": request}
    words = [argument for word in row.usage.split() for argument in _fill_in(word, fields)]
    message = fields if row.sent and isinstance(row, Call) else fields.get("message")
    return EncodedCall(words, [] if message is None else [encode(message) + b"\n"])


def _encode_shell(row: Shell[Any], words: Sequence[str]) -> EncodedCall:
    name, *arguments = words
    if row.command:
        return EncodedCall(row.command_line(arguments), [])
    if row.has_input:
        return EncodedCall(["sh", "-c", load_shell_script(name), name, "", *arguments], [])
    return EncodedCall(["sh", "-s", "--", "", *arguments], [load_shell_script(name).encode()])


def _fill_in(word: str, fields: dict[str, Any]) -> list[str]:
    """Return the arguments that a word of a usage stands for."""
    if word[0] not in "{[":
        return [word]
    value = fields[word.strip("{}[].")]
    if "..." in word:
        return list(value)
    return [str(value)] if value or word[0] == "{" else []
