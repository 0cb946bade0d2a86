"""Exception hierarchy and validation errors.

The `cli` package turns each error into a message, a hint and an exit code. No other code prints errors.

NexusError                        an error that the operator can act on
├── InputError                    invalid input, detected before anything was changed
│   ├── InvalidFile               a file failed validation
│   └── MultipleErrors            errors from several files or hosts
├── HostError                     one host failed or is unreachable
│   ├── HostKeyError              its SSH host key is unknown or has changed
│   ├── LoginDeniedError          its sshd has accepted no key
│   └── ApplyError                it did not reach its desired state
├── LockBusyError                 another process holds a lock
├── LockLostError                 this process no longer holds its lock
├── RefusedError                  the command is unsafe, for example because a host belongs to another cluster
└── ArtifactError                 a binary could not be downloaded or does not match its pinned checksum
    └── ArtifactUnavailableError  its source is unreachable or no longer has it
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from .formatting import quote_value, sanitize_line
from .refusals import Refusal


class NexusError(Exception):
    """An error that the operator can act on.

    Attributes:
        message: What went wrong and where, in one line.
        hint: What to do next. May be empty.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    @property
    def first_line(self) -> str:
        """The first line of the message, or the class name if that is empty."""
        return next(iter(self.message.splitlines()), "") or type(self).__name__


class InputError(NexusError):
    """Invalid input. `problems` lists every error found, one `place: cause` line each."""

    def __init__(self, problems: Sequence[str], hint: str = "") -> None:
        super().__init__("\n".join(problems), hint)
        self.problems = tuple(problems)


class MultipleErrors(InputError):
    """Errors from several files or hosts. Each item of `errors` has its own hint."""

    def __init__(self, errors: Sequence[NexusError]) -> None:
        super().__init__([line for error in errors for line in error.message.splitlines()], errors[0].hint)
        self.errors = tuple(errors)


class HostError(NexusError):
    """One host failed; the results of the others are valid.

    Attributes:
        host: The name of the host.
        reason: The error without the host name. `message` has both.
    """

    def __init__(self, host: str, message: str, hint: str = "") -> None:
        super().__init__(f"{host}: {message}", hint)
        self.host = host
        self.reason = message

    @property
    def short_reason(self) -> str:
        """The first line of `reason`."""
        return next(iter(self.reason.splitlines()), "")


class HostKeyError(HostError):
    """The host's SSH key is unknown or does not match the pinned key."""


class LoginDeniedError(HostError):
    """The host's sshd, or that of its jump host, has accepted no key."""


class LockBusyError(NexusError):
    """Another process holds the cluster lock, an application's lock or a local lock file."""


class LockLostError(NexusError):
    """This process has lost a lock, and must change nothing more."""

    def __init__(self, lock: str) -> None:
        super().__init__(f"stopped: {lock} expired or was removed with inv unlock", "run the command again")


class RefusedError(NexusError):
    """Continuing would be unsafe. Nothing was changed. `reason` identifies the kind of refusal."""

    def __init__(self, reason: Refusal, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.reason = reason


class OutdatedPlanError(RefusedError):
    """Another command has changed `subject`, such as `the hosts`, since the plan was made."""

    def __init__(self, subject: str) -> None:
        super().__init__(Refusal.CONCURRENT_CHANGE, f"another command has changed {subject}", "run the same command again")


class ArtifactError(NexusError):
    """A binary could not be fetched or verified."""


class ArtifactUnavailableError(ArtifactError):
    """The source is unreachable or does not have the file. Only this error causes a fallback to the next source."""


class ApplyError(HostError):
    """A host did not reach its desired state. `log` has the last lines of output from the failed step."""

    def __init__(self, host: str, message: str, hint: str = "", log: str = "") -> None:
        super().__init__(host, message, hint)
        self.log = log


KeyPath = tuple[str | int, ...]  # the mapping keys and list indexes that lead to a value in a document


@dataclass(frozen=True, slots=True)
class ValidationError:
    """One error in a file. `message` is phrased to follow `path: `, and `line` is 1-based."""

    path: KeyPath
    message: str
    line: int | None = None
    is_unknown_key: bool = False  # an unknown key without a suggestion: the hint should list the valid keys

    def render(self, source: str) -> str:
        """Format the error as `hosts.yml:7: hosts.w1.port: 70000 is not …`, omitting unknown parts."""
        place = f"{source}:{self.line}: " if self.line else f"{source}: "
        return place + (f"{format_key_path(self.path)}: " if self.path else "") + self.message


class InvalidFile(InputError):
    """A file failed validation. `located` has the path and line of each error, in the order of `problems`."""

    def __init__(self, source: str, located: Iterable[ValidationError], hint: str = "") -> None:
        self.validation_errors = tuple(dict.fromkeys(located))
        super().__init__([error.render(source) for error in self.validation_errors], hint)


def format_key_path(path: KeyPath) -> str:
    """Format a path as `hosts.w1.roles[0]`. Keys with special characters are quoted."""
    parts = (f"[{p}]" if isinstance(p, int) else f".{quote_value(p)}" for p in path)
    return "".join(parts).removeprefix(".")


_MAX_REASON_LENGTH = 120  # characters


@contextmanager
def parsing_host_data(host: str, subject: str, hint: str = "inv status") -> Iterator[None]:
    """Convert errors caused by malformed data from a host into a HostError.

    Args:
        host: The name of the host that sent the data.
        subject: A noun phrase for the data, such as "Consul's state".
        hint: The hint of the HostError.
    """
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, RecursionError) as error:
        reason = sanitize_line(f"{type(error).__name__}: {error}")[:_MAX_REASON_LENGTH]
        raise HostError(host, f"{subject} cannot be read ({reason})", hint) from error


@contextmanager
def after_changes(done: str) -> Iterator[None]:
    """Amend any NexusError from the block to report that earlier steps of the command have already made changes.

    Most steps can also run alone, so their errors contain `nothing was changed`. This phrase is replaced with `this step
    changed nothing`. `done` describes the earlier changes, and is appended to the hint.
    """
    try:
        yield
    except NexusError as error:
        for each in (error, *(error.errors if isinstance(error, MultipleErrors) else ())):
            each.message = each.message.replace("nothing was changed", "this step changed nothing")
            each.hint = each.hint.replace("nothing was changed", "this step changed nothing")
            each.hint = "\n".join(filter(None, (each.hint, done)))
        raise
