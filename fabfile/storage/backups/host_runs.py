"""Make a `BackupRun` call on a host, and follow its events (see `protocol.backup_runs`)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from nexus_agents.protocol.backup_runs import ExportResult, RunEvent
from nexus_agents.protocol.backups import Failure, FailureReason
from nexus_agents.protocol.call_messages import OnVolume
from nexus_agents.protocol.call_rows import BackupRun
from nexus_agents.protocol.codec import from_data, try_decode

from ...common.errors import HostError, parsing_host_data
from ...common.formatting import format_bytes, format_exact_time, sanitize_line
from ...session.ssh.errors import command_error
from ...session.ssh.execute import CommandResult
from ...session.ssh.host_call import stream_call
from ...session.ssh.remote import Remote

BACKUP_RUNBOOK = "see docs/runbook/backup-errors.md"
_EVENTS_TO_STDOUT = ("sh", "-c", 'exec "$@" 2>&1', "nexus")  # only stdout is read as it arrives
_EXIT_NO_PROGRAM = 2  # Python's exit code if the zipapp is missing
_PROGRESS_INTERVAL = 5.0  # initial seconds between progress lines; grows to a minute during a long run


class HostRunError(HostError):
    """The failure that a run on a host has reported. The attribute `failure` has the details."""

    def __init__(self, host: str, failure: Failure) -> None:
        hint = BACKUP_RUNBOOK
        if failure.reason is FailureReason.INTERRUPTED:
            hint = "run the same command again"
        elif failure.restorable_at:
            hint = f"the last time before that is --at '{format_exact_time(failure.restorable_at)}'"
        elif failure.reason is FailureReason.DURING_DROP:
            hint = "choose a time before the statement started"
        super().__init__(host, describe_failure(failure), hint)
        self.failure = failure


class MissingAgentsError(HostError):
    """The agents' zipapp is not on the host."""

    def __init__(self, host: str) -> None:
        super().__init__(host, "its agents are missing", "install them: inv deploy")


def describe_failure(failure: Failure) -> str:
    """Return the failure's details, followed by the reason code under which the runbook lists the failure."""
    detail = sanitize_line(failure.detail) or "failed"
    return detail if failure.reason is FailureReason.OTHER else f"{detail} ({failure.reason.value})"


def run_on_host[Request, Result](
    remote: Remote,
    row: BackupRun[Request, Result],
    volume: str,
    request: Request,
    report: Callable[[str], None] = lambda _: None,
    content: Iterable[bytes] = (),
) -> Result:
    """Run a `backups` verb on the host, and return its result.

    The process reads `request` from stdin, followed by `content`. `report` receives the progress messages.

    Raises:
        HostRunError: The run failed.
        HostError: The connection was lost, or the run could not start or was killed.
    """
    events = _EventReader(remote, report)
    ended = stream_call(remote, row, OnVolume(volume, request), data=content, on_line=events.read, wrapper=_EVENTS_TO_STDOUT)
    return events.result(row.result(), ended)


def export_volume[Request](
    remote: Remote, row: BackupRun[Request, ExportResult], volume: str, request: Request, on_chunk: Callable[[bytes], None]
) -> ExportResult:
    """Stream a gzipped archive or dump to `on_chunk`, with backpressure. Raises the same errors as `run_on_host`."""
    ended = stream_call(remote, row, OnVolume(volume, request), on_chunk=on_chunk)
    events = _EventReader(remote, lambda _: None)
    for line in ended.stderr.splitlines():
        events.read(line)
    return events.result(ExportResult, ended)


class _EventReader:
    """A reader that reports each new step and its progress, and retains the last event."""

    def __init__(self, remote: Remote, report: Callable[[str], None]) -> None:
        self._host, self._report = remote.host, report
        self._last: RunEvent | None = None
        self._other_output = ""
        self._started_at = self._reported_at = time.monotonic()

    def read(self, line: str) -> None:
        event, now = try_decode(RunEvent, line), time.monotonic()
        if event is None:
            self._other_output = sanitize_line(line).strip() or self._other_output
            return
        previous, self._last = self._last, event
        if not event.step or event.error or event.result is not None:
            return
        interval = min(60.0, max(_PROGRESS_INTERVAL, (now - self._started_at) / 10))
        if previous is None or previous.step != event.step or (event.done and now - self._reported_at >= interval):
            total = f" of {format_bytes(max(event.total, event.done))}" if event.total else ""
            amount = f": {format_bytes(event.done)}{total}" if event.done else ""
            self._reported_at = now
            self._report(f"{self._host.name}: {sanitize_line(event.step)}{amount}")

    def result[T](self, result_type: type[T], ended: CommandResult) -> T:
        host = self._host.name
        # A lost connection is an error even after a result. The result is sent separately, so the data may be truncated.
        if ended.connection_lost:
            raise HostError(host, "the connection was lost", "run the same command again")
        if self._last and self._last.error:
            raise HostRunError(host, self._last.error)
        if self._last and self._last.result is not None:
            with parsing_host_data(host, "the result"):
                return from_data(result_type, self._last.result)
        if self._last is None and ended.code == _EXIT_NO_PROGRAM:
            raise MissingAgentsError(host)
        if self._last is None and ended.stderr.strip():
            raise command_error(self._host, ended)
        detail = self._other_output or "the process was killed"
        raise HostRunError(host, Failure(reason=FailureReason.INTERRUPTED, detail=detail))
