"""Explain why an instance is not running, from its log and its check output.

The reason is one line: the error in the log, how the process exited, or the output of the check. `read_log` queries
the journal, `explain` is pure, and `FailureReasons` decides when to query.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ...common.runtime import wall_time
from ...protocol.naming import unit_name
from ...protocol.reports import InstanceState
from ..files.secret_masking import make_masker
from ..lifecycle import Evaluation
from ..volumes.mounts import volumes_unit
from .log_excerpt import COLOR, select_excerpt

JOURNAL_LINES = 200  # a server may log its shutdown at length after the error
MAX_REASON_LENGTH = 200  # characters
JOURNAL_TIMEOUT = 3.0  # seconds
MAX_LOOKUPS_PER_TICK = 3  # journal queries per reconciliation; each one delays the other instances
CRITICAL_LOOKUP_DELAY = 10.0  # seconds that a check must be critical before the journal is queried
_EXIT_MESSAGE = re.compile(r"\.service: Main process exited, code=(\w+), status=(\S+)")
# systemd names exit codes 2-7 by their meaning in init scripts, so gunicorn's 3 would read as NOTIMPLEMENTED.
_MISLEADING_NAME = re.compile(r"(?<=^exited, [2-7])/.*|/n/a$")
_SYSTEMD = "systemd"  # the syslog identifier of `Main process exited`
# Docker prints these after the real error: a usage hint, and that there is no container to remove.
_IGNORED_MESSAGES = ("--help", "No such container: ")


@dataclass(frozen=True, slots=True)
class Reason:
    """Why an instance is not running.

    Attributes:
        text: The message for the operator. May be empty.
        exited: Whether the process exited or never started, in which case the check output is irrelevant.
    """

    text: str = ""
    exited: bool = False


def read_log(instance: str) -> list[Mapping[str, Any]]:
    """Return the last journal entries of the service's unit and its volumes unit, oldest first.

    The service's secrets are masked in each MESSAGE. The list is empty if the journal cannot be read.
    """
    units = [f"--unit={unit}" for unit in (unit_name(instance), volumes_unit(instance))]
    return read_journal(instance, units, JOURNAL_LINES)


def read_journal(
    instance: str, matches: Iterable[str], lines: int, timeout: float = JOURNAL_TIMEOUT
) -> list[Mapping[str, Any]]:
    """Return the last entries that journalctl's `matches` select, as `read_log` does."""
    fields = "--output-fields=MESSAGE,SYSLOG_IDENTIFIER,_SYSTEMD_INVOCATION_ID,INVOCATION_ID,_STREAM_ID,_PID"
    argv = ["journalctl", "--quiet", "--no-pager", "--output=json", fields, f"--lines={lines}", *matches]
    try:
        result = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=timeout, errors="replace")
        entries = [json.loads(line) for line in result.stdout.split("\n") if line]  # splitlines() also splits at U+2028
    except (subprocess.TimeoutExpired, OSError, ValueError):
        return []
    for entry in entries:
        if isinstance(entry.get("MESSAGE"), list):  # journald returns a line with color codes as a list of bytes
            with contextlib.suppress(TypeError, ValueError):
                entry["MESSAGE"] = COLOR.sub("", bytes(entry["MESSAGE"]).decode())  # before masking: one can split a secret
    mask = make_masker(instance)
    return [{**e, "MESSAGE": mask(e["MESSAGE"])} if isinstance(e.get("MESSAGE"), str) else e for e in entries]


def explain(entries: Iterable[Mapping[str, Any]], running: bool = False) -> Reason:
    """Summarize journal entries, for example as `Address already in use (exited, 1/FAILURE)`.

    Args:
        running: Whether the process is running. If so, entries from before its last start are ignored.
    """
    output, last_exited, exit_status = list[str](), list[str](), ""
    for entry in entries:
        text = entry.get("MESSAGE")
        if not isinstance(text, str) or not text.strip():  # journald returns a binary message as a list of bytes
            continue
        if entry.get("SYSLOG_IDENTIFIER") == _SYSTEMD:
            match = _EXIT_MESSAGE.search(text)
            exit_status = _MISLEADING_NAME.sub("", f"{match[1]}, {match[2]}") if match else exit_status
            if match:
                last_exited = output  # the same list, because the journal may store the last lines after this message
            elif text.startswith("Starting ") or (text.startswith("Started ") and (running or output is last_exited)):
                output = []
        elif not any(ignored in text for ignored in _IGNORED_MESSAGES):
            output.append(text)
    excerpt = select_excerpt(output)
    if not running and not excerpt.has_error and last_exited:  # the next run has started, but has not failed yet
        excerpt = select_excerpt(last_exited)
    last_line = " ".join(excerpt.headline.split())
    if running:
        return Reason(_sanitize(last_line))
    return Reason(
        " ".join(filter(None, (_sanitize(last_line), f"({exit_status})" if exit_status else ""))), exited=bool(exit_status)
    )


class FailureReasons:
    """The failure reasons of all instances that are not ready. Not thread-safe.

    The journal is read again only after a new failure. The check output is always the latest.
    """

    def __init__(self) -> None:
        self._reasons: dict[str, Reason] = {}
        self._due: set[str] = set()
        self._since: dict[str, float] = {}  # in the journal's microseconds; earlier entries are from another revision
        self._lookups_left = MAX_LOOKUPS_PER_TICK

    def reset_budget(self) -> None:
        """Allow MAX_LOOKUPS_PER_TICK more journal queries. Call it at the start of each reconciliation."""
        self._lookups_left = MAX_LOOKUPS_PER_TICK

    def forget(self, instance: str) -> None:
        self._since[instance] = wall_time() * 1e6
        self._reasons.pop(instance, None)

    def set_start_error(self, instance: str, error: str) -> None:
        """Record an error that prevented the unit from being started."""
        self._reasons[instance] = Reason(error, exited=True)

    def annotate(
        self, evaluation: Evaluation, instance: str, failures_before: int, check_output: str, now: float
    ) -> Evaluation:
        """Add the failure reason to the note of an instance that is not ready.

        Args:
            failures_before: The instance's failure count before this evaluation.
            check_output: The latest output of its check, or an empty string if the check passes.
        """
        if evaluation.state not in (InstanceState.STARTING, InstanceState.CRASH_LOOP, InstanceState.FAILED):
            self._reasons.pop(instance, None)
            self._due.discard(instance)
            return evaluation
        history, step = evaluation.history, evaluation.step
        critical_for = now - history.critical_since if history.critical_since is not None else 0.0
        killed = step is not None and step.verb == "kill"
        is_hung = killed or critical_for >= CRITICAL_LOOKUP_DELAY
        reason = self._reasons.get(instance)
        if (
            history.failures > failures_before
            or (step is not None and step.verb in ("pause", "kill"))
            or (is_hung and (reason is None or reason.exited))
            or (evaluation.not_started and reason is None)
        ):
            self._due.add(instance)
        if instance in self._due and self._lookups_left > 0:
            self._lookups_left -= 1
            self._due.discard(instance)
            since = self._since.get(instance, 0.0)
            entries = [entry for entry in read_log(instance) if float(entry.get("__REALTIME_TIMESTAMP", since)) >= since]
            self._reasons[instance] = explain(entries, running=is_hung)
        reason = self._reasons.get(instance, Reason())
        note = ": ".join(filter(None, (evaluation.note, reason.text)))
        if check_output and not reason.exited and (killed or history.critical_since is not None):
            note = "; ".join(filter(None, (note, f"check output: {_sanitize(check_output)}")))
        return replace(evaluation, note=note)


def _sanitize(text: str) -> str:
    """Replace control characters and truncate, because a program can log anything."""
    text = "".join(char if char.isprintable() else " " for char in text)
    return text if len(text) <= MAX_REASON_LENGTH else text[: MAX_REASON_LENGTH - 1] + "…"
