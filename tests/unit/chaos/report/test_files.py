"""Drill record files: saving, loading, permissions and atomic writes."""

from __future__ import annotations

import json
import os
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.chaos.report import files
from fabfile.chaos.report.files import load_records, save_gameday, save_record
from nexus_agents.protocol.codec import to_data
from tests.support.samples import drill_records


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_saved_record_has_json_and_html_and_can_be_loaded(tmp_path: Path) -> None:
    page = save_record(tmp_path / "drills", drill_records.passed())
    assert sorted(p.name for p in (tmp_path / "drills").iterdir()) == [
        "20261123T201504Z-kill-service.html",
        "20261123T201504Z-kill-service.json",
    ]
    assert page.name.endswith(".html")
    assert page.read_text().startswith("<!doctype html>")
    assert load_records(tmp_path / "drills") == [(page.with_suffix(".json"), drill_records.passed())]


def test_records_are_private_regardless_of_umask(tmp_path: Path) -> None:
    """An existing world-readable directory is made private too."""
    (tmp_path / "open").mkdir(mode=0o755)
    before = os.umask(0)
    try:
        for directory in (tmp_path / "a" / "b", tmp_path / "open"):
            save_record(directory, drill_records.passed())
            save_gameday(directory, [drill_records.passed()])
            assert mode(directory) == 0o700
            assert {mode(p) for p in directory.iterdir()} == {0o600}
    finally:
        os.umask(before)
    assert mode(tmp_path / "a") == 0o700


def test_load_sorts_oldest_first_and_filters_by_exact_drill_name(tmp_path: Path) -> None:
    records = [replace(drill_records.passed(), started_at=drill_records.STARTED_AT + n) for n in (30, 10, 20)]
    for record in (*records, replace(records[0], drill="re-kill-service"), drill_records.failed()):
        save_record(tmp_path, record)
    assert [r.started_at - drill_records.STARTED_AT for _, r in load_records(tmp_path, "kill-service")] == [10, 20, 30]
    assert [r.started_at - drill_records.STARTED_AT for _, r in load_records(tmp_path, "kill-service", limit=2)] == [20, 30]
    assert len(load_records(tmp_path)) == 5
    assert load_records(tmp_path, "kill-agent") == []
    assert load_records(tmp_path / "none") == []


def test_load_skips_corrupt_files(tmp_path: Path) -> None:
    valid_path = save_record(tmp_path, drill_records.passed()).with_suffix(".json")
    valid_json = valid_path.read_bytes()
    for number, content in enumerate(
        (
            b"",
            valid_json[: len(valid_json) // 2],
            b"\xff\xfe",
            b"[" * 100_000,
            b"{}",
            b"null",
            valid_json.replace(b"1.84", b"NaN"),
        )
    ):
        (tmp_path / f"20261123T20150{number}Z-kill-service.json").write_bytes(content)
    (tmp_path / "20261123T201600Z-kill-service.json").mkdir()
    valid_path.write_bytes(valid_json)
    assert [r for _, r in load_records(tmp_path)] == [drill_records.passed()]
    assert [r for _, r in load_records(tmp_path, "kill-service")] == [drill_records.passed()]


@pytest.mark.parametrize("call", ["fsync", "replace"])
@pytest.mark.parametrize("failing_call", [1, 2])
def test_interrupted_save_leaves_no_partial_file(tmp_path: Path, monkeypatch, call: str, failing_call: int) -> None:
    save_record(tmp_path, replace(drill_records.passed(), started_at=1.0))
    before = {p.name: p.read_bytes() for p in tmp_path.iterdir()}
    real, calls = getattr(os, call), []

    def interrupt(*args: object) -> object:
        calls.append(args)
        if len(calls) == failing_call:
            raise KeyboardInterrupt
        return real(*args)

    monkeypatch.setattr(os, call, interrupt)
    with pytest.raises(KeyboardInterrupt):
        save_record(tmp_path, drill_records.passed())
    monkeypatch.undo()
    after = {p.name: p.read_bytes() for p in tmp_path.iterdir()}
    assert {name: after.pop(name) for name in before} == before
    assert list(after) == ([] if failing_call == 1 else ["20261123T201504Z-kill-service.json"])
    assert all(json.loads(content) for content in after.values())
    assert len(load_records(tmp_path)) == failing_call


def test_load_ignores_temporary_files(tmp_path: Path) -> None:
    """A process that is killed while writing leaves one behind."""
    valid_json = json.dumps(to_data(drill_records.passed()))
    (tmp_path / ".20261123T201504Z-kill-service.json").write_text(valid_json)
    (tmp_path / ".20261123T201504Z-kill-service.json.abcdefgh").write_text(valid_json)
    assert load_records(tmp_path) == []


def test_save_is_idempotent_and_never_overwrites_another_record(tmp_path: Path) -> None:
    """This holds for a different run in the same second, and for a corrupt file with the same name."""
    first, second = drill_records.passed(), replace(drill_records.passed(), started_at=drill_records.STARTED_AT + 0.5)
    assert save_record(tmp_path, first) == save_record(tmp_path, first)
    assert save_record(tmp_path, second) != save_record(tmp_path, first)
    assert [r for _, r in load_records(tmp_path, "kill-service")] == [first, second]
    damaged = save_record(tmp_path, drill_records.failed()).with_suffix(".json")
    damaged.write_text("half")
    save_record(tmp_path, drill_records.failed())
    assert damaged.read_text() == "half"
    assert [r for _, r in load_records(tmp_path, "hang-service")] == [drill_records.failed()]


def test_drill_name_cannot_escape_directory(tmp_path: Path) -> None:
    for name in ("../../etc/passwd", ".hidden", "", "a/b", drill_records.HOSTILE, "x" * 500):
        page = save_record(tmp_path / "drills", replace(drill_records.passed(), drill=name))
        assert page.parent == tmp_path / "drills"
        assert drill_records.passed().started_at in [r.started_at for _, r in load_records(tmp_path / "drills", name)]
    assert [p.name for p in tmp_path.iterdir()] == ["drills"]


def test_report_compares_with_earlier_runs_of_same_drill(tmp_path: Path) -> None:
    for n in (1, 2):
        save_record(
            tmp_path, replace(drill_records.passed(), started_at=drill_records.STARTED_AT - 100 * n, recovered_s=4.0)
        )
    page = save_record(tmp_path, drill_records.passed()).read_text()
    assert "2.16 s faster than the median of 2 earlier runs, 4.00 s." in page
    assert "no earlier runs" in save_record(tmp_path, drill_records.failed()).read_text()


def test_gameday_saves_one_page_and_no_record(tmp_path: Path) -> None:
    save_record(tmp_path, replace(drill_records.passed(), started_at=1.0, recovered_s=9.0))
    records = [drill_records.passed(), drill_records.failed(), drill_records.skipped()]
    for record in records:
        save_record(tmp_path, record)
    page = save_gameday(tmp_path, records)
    assert page.name == "20261123T201504Z-gameday.html"
    text = page.read_text()
    assert text.count("<article") == 3
    assert "Gameday: 1 of 2 drills passed" in text
    assert "faster than the median of 1 earlier run, 9.00 s" in text
    assert len(load_records(tmp_path)) == 4
    assert "0 of 0 drills" in save_gameday(tmp_path, []).read_text()


def test_record_with_nan_is_not_saved(tmp_path: Path) -> None:
    """The file could not be loaded again."""
    with pytest.raises(ValueError, match="not JSON compliant"):
        save_record(tmp_path, replace(drill_records.passed(), recovered_s=float("nan")))
    assert list(tmp_path.iterdir()) == []


def test_save_reads_only_recent_records(tmp_path: Path, monkeypatch) -> None:
    for n in range(30):
        save_record(tmp_path, replace(drill_records.without_load(), started_at=float(n)))
    read = []
    real = files._read_record_file
    monkeypatch.setattr(files, "_read_record_file", lambda path: read.append(path) or real(path))
    save_record(tmp_path, replace(drill_records.without_load(), started_at=100.0))
    assert len(read) <= 12
