"""Tests for the checksum trailer that marks a backup as complete."""

from __future__ import annotations

import gzip
import hashlib

from hypothesis import given
from hypothesis import strategies as st

from fabfile.storage.backups.backup_file import TRAILER_SIZE, BackupReader, checksum_trailer
from nexus_agents.protocol.backups import SnapshotKind


def make_backup(content: bytes) -> bytes:
    compressed = gzip.compress(content, mtime=0)
    return compressed + checksum_trailer(hashlib.sha256(compressed).hexdigest())


def chunks(data: bytes, size: int) -> list[bytes]:
    return [data[offset : offset + size] for offset in range(0, len(data), size)]


@given(st.binary(max_size=3000), st.integers(1, 500))
def test_reader_strips_only_trailer_for_any_chunk_size(content: bytes, size: int) -> None:
    """The file is also valid gzip with the trailer in place."""
    backup = BackupReader(chunks(make_backup(content), size))
    assert b"".join(backup) == make_backup(content)[:-TRAILER_SIZE]
    assert backup.kind is SnapshotKind.FILES
    assert gzip.decompress(make_backup(content)) == content


@given(st.binary(min_size=1, max_size=300), st.data())
def test_truncation_or_changed_byte_is_detected(content: bytes, data: st.DataObject) -> None:
    intact = make_backup(content)
    offset = data.draw(st.integers(0, len(intact) - 1))
    for corrupt in (intact[:offset], intact[:offset] + bytes([intact[offset] ^ 1]) + intact[offset + 1 :]):
        backup = BackupReader(chunks(corrupt, 50))
        assert len(b"".join(backup)) <= len(intact)
        assert backup.kind is None
