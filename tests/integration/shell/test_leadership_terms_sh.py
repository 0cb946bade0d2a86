"""Tests for scripts/manager/leadership-terms.sh, with a term log that the orchestrator's code wrote."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from fabfile.health.history import parse_term_log
from nexus_agents.orchestrator.election.term_log import TERM_LOG_FILE, TermLog
from tests.support.hosts.script_host import SCRIPTS, SHELLS, call

pytestmark = pytest.mark.parametrize("shell", SHELLS)
SCRIPT = SCRIPTS / "manager/leadership-terms.sh"


def test_term_log_round_trips_with_one_line_per_epoch(shell: str, tmp_path: Path) -> None:
    """The file's padding is omitted, and no clock step is detected."""
    directory = tmp_path / "var/lib/nexus-orchestrator"
    directory.mkdir(parents=True)
    log = TermLog(directory / TERM_LOG_FILE)
    log.begin(3, "s-3", 3.0)
    log.end("resigned: stopped")
    log.begin(5, "s-5", 3.0)
    lines = call(shell, SCRIPT, tmp_path).lines
    assert [line.split(" ")[0] for line in lines[:2]] == ["now", "up"]
    assert len(lines) == 4
    record = parse_term_log("m1", "\n".join(lines))
    assert [(term.epoch, term.ended, term.step) for term in record.terms] == [(3, "resigned: stopped", 0.0), (5, "", 0.0)]
    assert record.now == pytest.approx(time.time(), abs=600)


def test_missing_term_log_is_reported(shell: str, tmp_path: Path) -> None:
    lines = call(shell, SCRIPT, tmp_path).lines
    assert lines[2:] == ("none",)
    assert "no leadership log" in parse_term_log("m1", "\n".join(lines)).error
