"""The kinds of row in `calls`, the table of the programs that run on hosts.

Every start of the zipapp compiles this module and the table, so they import a message or a handler only when it is used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from . import lazy

Request = TypeVar("Request")
Result = TypeVar("Result")

UNLIMITED = float("inf")
_MAX_OUTPUT = 1 << 25  # bytes
ARGUMENTS = "$@"  # in the command of a `Shell`


class Program:
    """A subcommand of the zipapp, which a unit, a script or an agent starts.

    Attributes:
        usage: The command line. `{name}` is one argument, `{name...}` is one or more, and `[name]` and `[name...]` are
            optional. Installed units and other releases use it, so it must not change.
        handler: `MODULE` or `MODULE:FUNCTION`, below `nexus_agents`. The function is `main` by default. It takes the list
            of words after the first, if the usage has any, and returns the exit code.
    """

    sent = False

    def __init__(self, usage: str, handler: str) -> None:
        self.usage = usage
        self.module, _, function = handler.partition(":")
        self.function = function or "main"

    def __repr__(self) -> str:
        return f"<{self.usage}>"

    def matches(self, argv: Sequence[str]) -> bool:
        """Return whether the command line has the usage's fixed words and a valid number of arguments."""
        words = self.usage.split()
        fixed = [word for word in words if word[0] not in "{["]
        fewest = sum(word[0] != "[" for word in words)
        most = UNLIMITED if "..." in words[-1] else len(words)
        return list(argv[: len(fixed)]) == fixed and fewest <= len(argv) <= most


class Agent(Program):
    """A program with a settings file. Its handler takes any further argument, the settings, and the Consul token.

    Attributes:
        uses_tls: If False, the agent runs without OpenSSL, which saves about 4 MB of resident memory.
    """

    def __init__(self, usage: str, handler: str, *, uses_tls: bool = True) -> None:
        super().__init__(usage, handler)
        self.uses_tls = uses_tls


class Stream(Program, Generic[Request]):
    """A program that the operator starts, and whose output and exit code the caller interprets.

    Attributes:
        request: Returns the type of the request. The fields of a named tuple fill in the usage, and its field `message`
            is the first line of stdin, as JSON. A request of any other type is itself that line.
        sent: The handler's source is sent with each call, so the host may have any release of the agents, or none. It may
            import only the standard library, and modules of `nexus_agents` that do the same. A module name without a dot
            is a file in `scripts/python`. Otherwise the installed agents run the call, and may be one release older.
        repeat: The call is safe to repeat, and runs once more if the connection is lost.
        timeout: Seconds that the program may go without writing output or accepting input.
        total_timeout: Seconds that the program may run. By default it is ten times `timeout`.
        max_output: The maximum bytes of stdout. With 0, the output is neither captured nor limited.
    """

    def __init__(
        self,
        usage: str,
        handler: str,
        request: Callable[[], type[Request]],
        *,
        sent: bool = False,
        repeat: bool = False,
        timeout: float = 60,
        total_timeout: float | None = None,
        max_output: int = _MAX_OUTPUT,
    ) -> None:
        super().__init__(usage, handler)
        self.request = request
        self.sent, self.repeat = sent, repeat
        self.timeout, self.total_timeout, self.max_output = timeout, total_timeout, max_output


class Call(Stream[Request], Generic[Request, Result]):
    """A program that the operator starts for a result. It fails with a nonzero exit code, and the reason on stderr.

    The handler of a `sent` call takes the request's fields as keyword arguments, and returns the result as plain JSON
    values. It cannot use the message classes, because importing them would take longer than most calls do.

    Attributes:
        result: Returns the type of the result. `str` is the text of stdout, and any other type is decoded from its JSON.
        subject: Names the result in the error for invalid output.
        has_events: Each line of stdout is a message of the result's type that reports progress. The last is the result.
    """

    def __init__(
        self,
        usage: str,
        handler: str,
        request: Callable[[], type[Request]],
        result: Callable[[], type[Result]],
        *,
        subject: str = "the result",
        has_events: bool = False,
        sent: bool = False,
        repeat: bool = False,
        timeout: float = 60,
        total_timeout: float | None = None,
    ) -> None:
        super().__init__(usage, handler, request, sent=sent, repeat=repeat, timeout=timeout, total_timeout=total_timeout)
        self.result, self.subject, self.has_events = result, subject, has_events


class Shell(Stream[Request]):
    """A shell script or one of the host's own programs, which the operator starts without Python.

    Attributes:
        command: The command line, in which ARGUMENTS stands for the words of the usage after the first. If it is empty,
            the first word names a script in `scripts`, which gets an empty root and those words.
        has_input: Data follows on stdin, so the script cannot be sent there.
    """

    def __init__(
        self,
        usage: str,
        request: Callable[[], type[Request]],
        command: Sequence[str] = (),
        *,
        has_input: bool = False,
        repeat: bool = False,
        timeout: float = 60,
        total_timeout: float | None = None,
        max_output: int = _MAX_OUTPUT,
    ) -> None:
        super().__init__(
            usage, "", request, sent=True, repeat=repeat, timeout=timeout, total_timeout=total_timeout, max_output=max_output
        )
        self.command, self.has_input = command, has_input

    def command_line(self, arguments: Sequence[str]) -> list[str]:
        """Return `command` with these arguments."""
        return [word for part in self.command for word in (arguments if part == ARGUMENTS else [part])]


class BackupRun(Stream["lazy.call_messages.OnVolume"], Generic[Request, Result]):
    """A verb of `backups`. Its stdout is reserved for data, so its events and result are on stderr: see `backup_runs`.

    Attributes:
        message: Returns the type of `OnVolume.message`.
        result: Returns the type of `RunEvent.result`.
    """

    def __init__(
        self,
        verb: str,
        message: Callable[[], type[Request]],
        result: Callable[[], type[Result]],
        *,
        handler: str = "backups.main",
        timeout: float = 300,  # a run sends heartbeats, but at a low CPU priority
    ) -> None:
        super().__init__(
            f"backups {verb} {{volume}}",
            handler,
            lambda: lazy.call_messages.OnVolume,
            timeout=timeout,
            total_timeout=UNLIMITED,
            max_output=0,
        )
        self.message, self.result = message, result
