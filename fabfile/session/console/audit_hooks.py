"""Notify the audit recorder when a command starts and finishes a change."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from invoke.exceptions import Exit

from ...config.model.cluster import Cluster


class Recorder(Protocol):
    """A writer of audit records. Its methods never raise, and block only briefly."""

    def begin(self, cluster: Cluster, description: str) -> None:
        """Record that a change is about to start. Only a command's first call counts."""

    def end(self, outcome: str, reason: str) -> None:
        """Record that the command has ended. Called even if it changed nothing."""


class _CurrentCommand:
    """Audit state of the running command; a process runs one command at a time.

    The entry point sets `recorder`, so this module does not have to import it.
    """

    recorder: Recorder | None = None
    cluster: Cluster | None = None
    failure_reason = ""
    has_started_change = False


def set_recorder(recorder: Recorder) -> None:
    """Set the recorder that receives this process's audit records."""
    _CurrentCommand.recorder = recorder


def set_audited_cluster(cluster: Cluster) -> None:
    """Set the cluster whose audit log receives this command's record."""
    _CurrentCommand.cluster = cluster


def record_change_start(description: str) -> None:
    """Start the audit record. `confirm` calls this; a command that makes changes without a prompt must call it directly."""
    _CurrentCommand.has_started_change = True
    if _CurrentCommand.recorder and _CurrentCommand.cluster:
        _CurrentCommand.recorder.begin(_CurrentCommand.cluster, description)


def has_started_change() -> bool:
    """Return whether the running command has called `record_change_start`."""
    return _CurrentCommand.has_started_change


def record_failure(reason: str) -> None:
    """Set the reason to record for the command's non-zero exit code."""
    _CurrentCommand.failure_reason = reason


@contextmanager
def audited_command() -> Iterator[None]:
    """Wrap a whole command and report its outcome to the recorder."""
    _CurrentCommand.cluster, _CurrentCommand.failure_reason = None, ""
    _CurrentCommand.has_started_change = False
    outcome = "failed"
    try:
        yield
        outcome = "done"
    except Exit as stop:
        outcome = _outcome_from_exit_code(stop.code or 0)
        raise
    finally:
        if _CurrentCommand.recorder:
            _CurrentCommand.recorder.end(outcome, _CurrentCommand.failure_reason)


def _outcome_from_exit_code(code: int) -> str:
    if code >= 128:
        return "interrupted"
    return "failed" if _CurrentCommand.failure_reason else f"exit code {code}" if code else "done"
