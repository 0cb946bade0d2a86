"""Test how and when an instance's failure reason is read from journal entries in the format of systemd 252."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.protocol.reports import InstanceState
from nexus_agents.worker.health import failure_reason
from nexus_agents.worker.health.failure_reason import (
    CRITICAL_LOOKUP_DELAY,
    MAX_LOOKUPS_PER_TICK,
    MAX_REASON_LENGTH,
    FailureReasons,
    Reason,
    explain,
)
from nexus_agents.worker.lifecycle import Evaluation, InstanceHistory, Step


def log_entry(text: object, identifier: str = "web") -> dict[str, Any]:
    return {"MESSAGE": text, "SYSLOG_IDENTIFIER": identifier}


def exit_entry(code: str, status: str) -> dict[str, Any]:
    return log_entry(f"nexus-svc-web.service: Main process exited, code={code}, status={status}", "systemd")


PORT_IN_USE_LOG = [
    log_entry("Started Service web, managed by Nexus Ops.", "systemd"),
    log_entry("Traceback (most recent call last):"),
    log_entry("OSError: [Errno 98] Address already in use"),
    exit_entry("exited", "1/FAILURE"),
    log_entry("nexus-svc-web.service: Failed with result 'exit-code'.", "systemd"),
    log_entry("nexus-svc-web.service: Scheduled restart job, restart counter is at 5.", "systemd"),
]
MISSING_IMAGE_LOG = [
    log_entry("Unable to find image 'registry.test/app:2' locally"),
    log_entry("docker: Error response from daemon: manifest for registry.test/app:2 not found."),
    log_entry("See 'docker run --help'."),
    log_entry("Error: No such container: nexus-svc-web"),
    exit_entry("exited", "125/n/a"),
]


@pytest.mark.parametrize(
    ("entries", "reason"),
    [
        (PORT_IN_USE_LOG, "OSError: [Errno 98] Address already in use (exited, 1/FAILURE)"),
        (
            MISSING_IMAGE_LOG,
            "docker: Error response from daemon: manifest for registry.test/app:2 not found. (exited, 125)",
        ),
        ([log_entry("listening")], "listening"),
        ([exit_entry("exited", "3/NOTIMPLEMENTED")], "(exited, 3)"),
        ([exit_entry("killed", "6/ABRT")], "(killed, 6/ABRT)"),
        ([exit_entry("killed", "9/KILL")], "(killed, 9/KILL)"),
        ([log_entry("\x1b[31mred\x1b[0m alert\x1b[2J")], "red alert [2J"),
        ([log_entry("panic: no config"), log_entry("main.main()")], "panic: no config"),
        ([log_entry([104, 105]), log_entry("  "), {}], ""),
    ],
)
def test_reason_is_last_log_line_and_exit_status(entries: list[dict[str, Any]], reason: str) -> None:
    """The reason is empty if the journal has neither."""
    result = explain(entries)
    assert (result.text, result.exited) == (reason, "(" in reason)


def test_running_process_is_explained_by_log_since_last_start() -> None:
    restarted = [*PORT_IN_USE_LOG, log_entry("Started Service web, managed by Nexus Ops.", "systemd")]
    assert explain(restarted, running=True) == Reason()
    assert explain([*restarted, log_entry("listening on 127.0.0.1")], running=True) == Reason("listening on 127.0.0.1")
    assert explain(restarted).exited


def test_long_log_and_check_output_are_truncated_and_sanitized(reasons: FailureReasons) -> None:
    assert len(explain([log_entry("x" * 5000)]).text) == MAX_REASON_LENGTH
    note = note_for(reasons, check_output="\x1b[2J" + "y" * 5000, critical_since=99.0)
    assert len(note) < MAX_REASON_LENGTH + 40
    assert "\x1b" not in note


@pytest.fixture
def reasons(monkeypatch: pytest.MonkeyPatch) -> FailureReasons:
    monkeypatch.setattr(failure_reason, "read_log", lambda _: PORT_IN_USE_LOG)
    return FailureReasons()


def note_for(
    reasons: FailureReasons,
    state: InstanceState = InstanceState.STARTING,
    service: str = "web",
    previous_failures: int = 0,
    check_output: str = "",
    **history: Any,
) -> str:
    reasons.reset_budget()
    evaluation = Evaluation(InstanceHistory(**history), None, True, state, "again")
    return reasons.annotate(evaluation, service, previous_failures, check_output, now=100.0).note


REASON = "again: OSError: [Errno 98] Address already in use (exited, 1/FAILURE)"


def test_reason_is_read_on_failure_and_cleared_when_running(reasons: FailureReasons) -> None:
    assert note_for(reasons) == "again"
    assert note_for(reasons, failures=1) == REASON
    assert note_for(reasons, InstanceState.CRASH_LOOP, failures=1, previous_failures=1) == REASON
    assert note_for(reasons, InstanceState.RUNNING) == "again"
    assert note_for(reasons) == "again"


def test_log_is_read_after_check_stays_critical(reasons: FailureReasons) -> None:
    assert note_for(reasons, critical_since=100.0 - CRITICAL_LOOKUP_DELAY + 1) == "again"
    assert (
        note_for(reasons, critical_since=100.0 - CRITICAL_LOOKUP_DELAY)
        == "again: OSError: [Errno 98] Address already in use"
    )


def test_note_includes_latest_check_output(reasons: FailureReasons) -> None:
    """After an exit, the exit reason takes precedence until the new process hangs."""
    assert note_for(reasons, check_output="404", critical_since=99.0) == "again; check output: 404"
    assert note_for(reasons, check_output="404") == "again"
    assert note_for(reasons, check_output="refused", failures=1, critical_since=99.0) == REASON
    hangs = {"failures": 1, "previous_failures": 1, "critical_since": 100.0 - CRITICAL_LOOKUP_DELAY}
    prefix = "again: OSError: [Errno 98] Address already in use; check output: "
    assert note_for(reasons, check_output="500", **hangs) == prefix + "500"
    assert note_for(reasons, check_output="503", **hangs) == prefix + "503"


@pytest.mark.parametrize("verb", ["kill", "pause"])
def test_kill_and_pause_steps_include_reason(reasons: FailureReasons, verb: Any) -> None:
    """The report that immediately follows the step must have the reason."""
    evaluation = Evaluation(InstanceHistory(), Step(verb, "web", "why"), True, InstanceState.FAILED)
    hung = "OSError: [Errno 98] Address already in use; check output: 500"
    assert reasons.annotate(evaluation, "web", 0, "500", 0.0).note == (
        hung if verb == "kill" else REASON.removeprefix("again: ")
    )


def test_journal_lookups_are_limited_per_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many simultaneous failures must not stall the worker. The remaining lookups happen in later ticks."""
    lookups: list[str] = []

    def read(name: str) -> list[dict[str, Any]]:
        lookups.append(name)
        return PORT_IN_USE_LOG

    monkeypatch.setattr(failure_reason, "read_log", read)
    reasons, evaluation = FailureReasons(), Evaluation(InstanceHistory(failures=1), None, True, InstanceState.STARTING)
    for previous_failures in (0, 1, 1):
        reasons.reset_budget()
        for n in range(2 * MAX_LOOKUPS_PER_TICK):
            reasons.annotate(evaluation, f"s{n}", previous_failures, "", 0.0)
        assert len(lookups) <= 2 * MAX_LOOKUPS_PER_TICK
    assert len(set(lookups)) == len(lookups) == 2 * MAX_LOOKUPS_PER_TICK
