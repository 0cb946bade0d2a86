"""Databases inside a container are recognized, and the container cannot mislead the search."""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.common.scripts import PROGRAMS
from fabfile.deploy.container_data import container_risks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the program runs only on hosts")


def find(root: Path, *paths: str, since: float = 0) -> set[str]:
    program: dict[str, Any] = {}
    exec((PROGRAMS / "find_databases.py").read_text(), program)  # noqa: S102
    return set(program["find_databases"](str(root), paths, since))


def create_database(file: Path) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(file)) as database:
        database.execute("create table users (name)")


def test_databases_are_recognized_by_content_outside_of_caches(tmp_path: Path) -> None:
    paths = ("/app/state", "/tmp/a.db", "/root/.cache/pip/a.db", "/app/tmp/a.db")
    for path in paths:
        create_database(tmp_path / path[1:])
    (tmp_path / "app/text.db").write_text("no database")
    (tmp_path / "pg/global").mkdir(parents=True)
    (tmp_path / "pg/global/pg_control").touch()
    assert find(tmp_path, *paths, "/app", "/app/text.db", "/deleted", "/pg/global/pg_control") == {"/app/state", "/pg/"}


def test_database_from_the_image_counts_once_its_log_has_changes(tmp_path: Path) -> None:
    create_database(file := tmp_path / "seed")
    with closing(sqlite3.connect(file, isolation_level=None)) as database:
        database.execute("pragma journal_mode=wal")
        os.utime(file, (1, 1))
        assert not find(tmp_path, "/seed", "/seed-wal", since=2)
        database.execute("insert into users values (1)")
        assert find(tmp_path, "/seed", "/seed-wal", since=2) == {"/seed"}


def test_links_and_fifos_are_not_opened(tmp_path: Path) -> None:
    create_database(tmp_path / "host/secret")
    (root := tmp_path / "root").mkdir()
    (root / "file").symlink_to(tmp_path / "host/secret")
    (root / "directory").symlink_to(tmp_path / "host")
    os.mkfifo(root / "ibdata1")
    assert not find(root, "/file", "/directory/secret", "/ibdata1")


def test_failed_check_is_a_risk() -> None:
    services = {"nexus-svc-web": "web"}
    assert container_risks(services, {"w1": {"nexus-svc-web": []}}, ()) == ()
    [risk] = container_risks(services, {"w1": {}}, [HostError("w2", "timed out after 30 s")])
    assert (risk.id, "w2: timed out" in risk.hint) == ("no-volume:web", True)
