"""Drills that the cluster did by itself reach the page."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.dashboard import past
from fabfile.drills.report import store
from fabfile.drills.verdict.record_schema import read_record


def test_a_failure_stands_until_the_drill_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that was cut off proves nothing; one by hand does."""
    failed = {"drill": "kill-primary", "verdict": "FAIL", "began": 1000}
    monkeypatch.setattr(past, "scheduled_runs", lambda _: [failed, {**failed, "verdict": "ABORTED", "began": 2000}, "odd"])
    assert past.bring_scheduled(Mock(), tmp_path) == {"kill-primary": 1000}
    assert [run.verdict for run in past.drills_in(tmp_path)] == ["FAIL", "ABORTED"]
    store.save(tmp_path, read_record({**failed, "verdict": "PASS", "began": 3000}))
    assert past.bring_scheduled(Mock(), tmp_path) == {}
