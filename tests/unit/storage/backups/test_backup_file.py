"""Tests for local backup files: atomic writes, permissions, overwrite protection and verification."""

from __future__ import annotations

import gzip
import hashlib
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.storage.backups.backup_file import (
    check_backup_target,
    checksum_trailer,
    open_backup_for_reading,
    open_backup_for_writing,
    verify_backup,
)
from nexus_agents.protocol.backups import SnapshotKind
from tests.support.refusals import refused


def make_backup(content: bytes) -> bytes:
    compressed = gzip.compress(content)
    return compressed + checksum_trailer(hashlib.sha256(compressed).hexdigest())


def test_backup_file_appears_only_when_complete(tmp_path: Path) -> None:
    """An interrupted backup leaves no temporary file either."""
    file = tmp_path / "data.tar.gz"

    def interrupted() -> None:
        with open_backup_for_writing(str(file)) as write:
            write(b"half")
            assert not file.exists()
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert list(tmp_path.iterdir()) == []
    with open_backup_for_writing(str(file)) as write:
        write(b"whole")
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (b"whole", 0o600)


def test_existing_backup_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(b"")
    with refused(Refusal.FILE_EXISTS):
        check_backup_target(str(tmp_path / "data"))
    check_backup_target(str(tmp_path / "new"))


def test_verify_returns_uncompressed_size(tmp_path: Path) -> None:
    file = tmp_path / "data"
    file.write_bytes(make_backup(bytes(5_000_000)))
    assert file.stat().st_size < 10_000
    assert verify_backup(str(file)) == (5_000_000, SnapshotKind.FILES)
    with open_backup_for_reading(str(file)) as chunks:
        assert b"".join(chunks) == file.read_bytes()


@pytest.mark.parametrize(
    "content",
    [b"", b"text" * 100, make_backup(b"data" * 99)[:-1], gzip.compress(b"data" * 99)],
    ids=["empty", "text", "truncated", "no-checksum"],
)
def test_incomplete_or_foreign_file_is_rejected(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(content)
    with pytest.raises(InputError, match=r"FILE .*: (the backup is incomplete|was not written by)"):
        verify_backup(str(tmp_path / "data"))
    with pytest.raises(InputError, match="not found"):
        verify_backup(str(tmp_path / "none"))


@pytest.mark.parametrize(("label", "kind"), [(b"volume", SnapshotKind.FILES), (b"output", SnapshotKind.DUMP)])
def test_format_is_unchanged(label: bytes, kind: SnapshotKind, tmp_path: Path) -> None:
    compressed = gzip.compress(b"rows")
    digest = hashlib.sha256(compressed).hexdigest()
    trailer = bytes.fromhex("1f8b08100000000000ff") + b"nexus %s sha256=%s\0\3" % (label, digest.encode()) + bytes(9)
    (tmp_path / "old").write_bytes(compressed + trailer)
    assert verify_backup(str(tmp_path / "old")) == (4, kind)
    assert checksum_trailer(digest, kind) == trailer
