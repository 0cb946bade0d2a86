"""Run the SQLite commands of docs/reference/backups.md."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import yaml

GUIDE = Path(__file__).parents[4] / "docs/reference/backups.md"
pytestmark = pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the sqlite3 program")


def run(key: str, directory: Path, stdin: bytes = b"") -> bytes:
    block = GUIDE.read_text().partition("## SQLite")[2].split("```")[1].removeprefix("yaml")
    argv = [word.replace("/data/", "").replace("/tmp/", "") for word in yaml.safe_load(block)["services"]["app"][key]]
    return subprocess.run(argv, cwd=directory, input=stdin, capture_output=True, check=True).stdout


def test_committed_rows_are_restored_into_an_open_database(tmp_path: Path) -> None:
    (copy := tmp_path / "copy").mkdir()
    with closing(sqlite3.connect(tmp_path / "app.db")) as live, closing(sqlite3.connect(copy / "app.db")) as restored:
        for database in (live, restored):
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t (n);")
        live.executescript("INSERT INTO t VALUES (1); BEGIN; INSERT INTO t VALUES (2);")
        run("restore", copy, run("backup", tmp_path))
        assert restored.execute("SELECT n FROM t").fetchall() == [(1,)]


@pytest.mark.parametrize("key", ["backup", "restore"])
def test_missing_database_or_corrupt_dump_fails(key: str, tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        run(key, tmp_path, b"not a database" * 100)
