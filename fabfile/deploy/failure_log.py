"""Print the log lines that explain why an instance or a release command failed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import InstanceRevision

from ..common.errors import HostError
from ..common.formatting import sanitize_line
from ..session.console.output import print_message
from ..session.context import Session
from ..session.ssh.host_call import CallFailedError, call

_MAX_LOG_LINES, _MAX_LOG_WIDTH = 30, 300  # the worker selects fewer, but its output is not trusted


def print_failure_log(session: Session, host: str, instance: str, revision: str) -> None:
    """Print the lines of the revision's log that explain its failure. The worker selects them and masks secrets."""
    print_longest_log(session, [(host, instance)], revision)


def print_longest_log(session: Session, instances: Iterable[tuple[str, str]], revision: str) -> None:
    """Print the longest such log among pairs of host and instance, of which only some may have had a failing request."""
    logs = (list(_log_lines(session, host, instance, revision)) for host, instance in instances if host in session.remotes)
    for line in max(logs, key=len, default=()):
        print_message(line)


def _log_lines(session: Session, host: str, instance: str, revision: str) -> Iterator[str]:
    try:
        log = call(session.remotes[host], calls.FAILURE_LOG, InstanceRevision(instance, revision))
    except CallFailedError:
        return
    except HostError as error:
        yield f"  cannot read its log: {error.first_line}"
        return
    if lines := log.splitlines()[:_MAX_LOG_LINES]:
        yield sanitize_line(f"  log of {instance} on {host}:")
    for line in lines:
        yield f"  | {sanitize_line(line.expandtabs(4)[:_MAX_LOG_WIDTH])}"
