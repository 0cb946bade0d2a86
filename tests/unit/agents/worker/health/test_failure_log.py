"""Assign journal entries to the runs of a unit, also if journald read them late."""

from __future__ import annotations

from nexus_agents.worker.health.failure_log import explain_last_runs, group_by_run


def started(run: str) -> dict[str, str]:
    return {"MESSAGE": "Starting nexus-release-web.service...", "_PID": "1", "INVOCATION_ID": run}


def output(text: str, stream: str, run: str = "") -> dict[str, str]:
    return {"MESSAGE": text, "_PID": "70", "_STREAM_ID": stream} | ({"_SYSTEMD_INVOCATION_ID": run} if run else {})


def test_last_line_without_an_invocation_id_is_shown() -> None:
    entries = [
        *(started("a"), output("migrating", "1", "a"), output("no such column", "1")),
        *(started("b"), output("migrating", "2", "b"), output("no such table", "2")),
    ]
    assert explain_last_runs(entries, 1).lines == ("migrating", "no such table")


def test_runs_without_any_invocation_id_stay_separate() -> None:
    entries = [started("a"), output("first", "1"), started("b"), output("second", "2"), output("cleanup", "3")]
    assert group_by_run(entries) == [["first"], ["second", "cleanup"]]


def test_line_that_is_read_after_a_restart_stays_in_its_run() -> None:
    entries = [started("a"), output("loading", "1", "a"), started("b"), output("panic", "1", "b"), output("again", "2", "b")]
    assert group_by_run(entries) == [["loading", "panic"], ["again"]]


def test_starts_of_another_revision_are_not_runs() -> None:
    assert group_by_run([started("a"), output("panic", "1", "a"), started("b"), started("c")]) == [["panic"]]
