"""Tests of the leadership term log, which must be accurate whenever the process may exit."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.orchestrator.election import term_log, unlock
from nexus_agents.orchestrator.election.term_log import LINE_SIZE, MAX_LINES, TermLog

SESSION = "0" * 36


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return [Unix time, seconds since boot], which the test advances."""
    times = [1_800_000_000.0, 500.0]
    monkeypatch.setattr(term_log, "wall_time", lambda: times[0])
    monkeypatch.setattr(term_log, "now", lambda: times[1])
    return times


def read_lines(path: Path) -> list[dict[str, Any]]:
    assert path.stat().st_size == LINE_SIZE * MAX_LINES
    return [json.loads(line) for line in path.read_text().split("\n") if line.strip()]


def test_term_is_one_line_updated_on_extend_and_end(tmp_path: Path, clocks: list[float]) -> None:
    log = TermLog(path := tmp_path / "leadership-terms")
    log.begin(7, SESSION, 2.5)
    line = {
        "epoch": 7,
        "session": SESSION,
        "since": 1_800_000_000.0,
        "until": 1_800_000_002.5,
        "end_reason": "",
        "clock_origin": 1_799_999_500.0,
    }
    assert read_lines(path) == [line]
    clocks[0] += 1
    clocks[1] += 1
    log.extend(3.0)
    assert read_lines(path) == [{**line, "until": 1_800_000_004.0}]
    log.end("resigned: stopped")
    assert read_lines(path) == [{**line, "until": 1_800_000_001.0, "end_reason": "resigned: stopped"}]
    log.extend(3.0)
    log.end("again")
    assert read_lines(path)[0]["end_reason"] == "resigned: stopped"


def test_term_ends_no_later_than_its_lease(tmp_path: Path, clocks: list[float]) -> None:
    """A frozen process notices the end only when it resumes."""
    log = TermLog(path := tmp_path / "leadership-terms")
    log.begin(7, SESSION, 3.0)
    clocks[0] += 60
    log.end("no write was committed for 3 s")
    assert read_lines(path)[0]["until"] == 1_800_000_003.0


def test_unlock_ends_the_term_of_a_killed_process(tmp_path: Path, clocks: list[float]) -> None:
    """systemd's ExecStopPost ends the term before it releases the lock. A term that has already ended is unchanged."""
    TermLog(path := tmp_path / "leadership-terms").begin(7, SESSION, 3.0)
    clocks[0] += 0.5
    settings = {"state": str(tmp_path), "runtime": str(tmp_path / "gone")}
    assert unlock.main(settings, "token") == 0
    assert (read_lines(path)[0]["until"], read_lines(path)[0]["end_reason"]) == (1_800_000_000.5, "its process exited")
    clocks[0] += 9
    unlock.main(settings, "token")
    assert read_lines(path)[0]["until"] == 1_800_000_000.5


def test_wall_clock_step_is_recorded(tmp_path: Path, clocks: list[float]) -> None:
    """A reader needs the offset to know that the times are unreliable."""
    log = TermLog(path := tmp_path / "leadership-terms")
    log.begin(7, SESSION, 3.0)
    clocks[0] += 6
    log.extend(3.0)
    assert read_lines(path)[0]["clock_origin"] == 1_799_999_506.0


@pytest.mark.slow
def test_log_retains_only_the_newest_terms(tmp_path: Path, clocks: list[float]) -> None:
    """The file is a ring buffer, and a new process continues at the previous position."""
    path = tmp_path / "leadership-terms"
    for epoch in range(1, MAX_LINES + 11):
        log = TermLog(path)
        log.begin(epoch, SESSION, 3.0)
        log.end('a "reason"\\ with ünusual characters and of no small length at all ' * 3)
    assert sorted(line["epoch"] for line in read_lines(path)) == list(range(11, MAX_LINES + 11))


def test_write_failure_is_logged_once_and_not_raised(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = TermLog(tmp_path / "missing" / "leadership-terms")
    log.begin(7, SESSION, 3.0)
    log.extend(3.0)
    log.end("stopped")
    assert capsys.readouterr().out.count("cannot record") == 1


def test_corrupt_log_is_overwritten(tmp_path: Path, clocks: list[float]) -> None:
    path = tmp_path / "leadership-terms"
    path.write_text("rubbish\n[]\n3\n")
    TermLog(path).begin(7, SESSION, 3.0)
    assert [line["epoch"] for line in read_lines(path)] == [7]
    TermLog(path).end_abandoned("its process exited")
    assert read_lines(path)[0]["end_reason"] == "its process exited"
