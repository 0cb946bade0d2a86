"""Tests that a deploy refuses to publish static files that look private."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.deploy.delivery.build_sources import SourcePacker
from tests.support.samples.cluster import CLUSTER

_PRIVATE = """dump.sql a/DUMP.SQL.gz prod.sql.tar.xz app.sqlite3 app.db-wal dump.rdb site-backup-2024.tar.gz backups/a.zip
    index.html~ #index.html# index.html.swp config.js.bak access.log.1 server.p12 prod.env credentials.json a.tfstate"""
_PUBLIC = "index.html backup.html sql.js blog changelog.txt app-1.0.tar.gz mongodb.zip ca.pem data.json a.old/index.html"


def errors(project: Path, name: str, content: str = "x", allow: str = "", static: str = "public") -> list[str]:
    (project / "public" / name).parent.mkdir(parents=True, exist_ok=True)
    (project / "public" / name).write_text(content)
    shutil.make_archive(str(project / "public"), "tar", project / "public")
    file, keys = project / "services.yml", f"static: {static}, domain: a.test, static_allow: [{allow}]"
    packer = SourcePacker(CLUSTER, file, print)
    packer.pack(parse_services(f"services: {{web: {{{keys}}}}}", file).service("web"), "static", static)
    return packer.errors


@pytest.fixture(autouse=True)
def private_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *((name, "x") for name in _PRIVATE.split()),
        ("data", "SQLite format 3\0"),
        ("export.txt", "--\n-- PostgreSQL database dump\n"),
    ],
)
def test_private_static_file_is_refused_unless_allowed(tmp_path: Path, name: str, content: str) -> None:
    for static in ("public", "public.tar"):
        [error] = errors(tmp_path, name, content, "other.sql", static)
        assert name in error
        assert errors(tmp_path, name, content, repr(name), static) == []


@pytest.mark.parametrize("name", _PUBLIC.split())
def test_ordinary_file_is_published(tmp_path: Path, name: str) -> None:
    assert errors(tmp_path, name) == []
