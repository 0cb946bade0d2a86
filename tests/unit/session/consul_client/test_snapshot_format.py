"""Test parsing and serializing Consul snapshots. tests/sim/test_restore.py loads them into a real Consul."""

from __future__ import annotations

import contextlib
import gzip
import io
import tarfile

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.session.consul_client.snapshot_format import INDEX, KEY, SnapshotRecord, parse_snapshot, serialize_snapshot
from nexus_agents.protocol import keys

SCALARS = st.one_of(st.none(), st.booleans(), st.integers(0, 2**64 - 1), st.binary(max_size=300))
KEYS = [
    SnapshotRecord.from_value(KEY, {"Key": keys.EPOCH.encode(), "Value": b"7"}),
    SnapshotRecord.from_value(KEY, {"Key": b"a\xff", "Value": None}),
]
ARCHIVE = serialize_snapshot(
    {"ID": "2-17", "Size": 1}, 17, [*KEYS, SnapshotRecord.from_value(INDEX, {"Key": b"kvs", "Value": 17})]
)


@given(st.dictionaries(st.text(max_size=40), SCALARS, max_size=20))
def test_record_round_trips(value: dict[str, object]) -> None:
    """Strings are handled as bytes, so any content is preserved."""
    written = SnapshotRecord.from_value(INDEX, value)
    (parsed,) = parse_snapshot(serialize_snapshot({}, 1, [written])).records
    assert parsed == written


@given(st.binary(max_size=200))
def test_arbitrary_record_bytes_parse_or_raise_value_error(data: bytes) -> None:
    """The archive's checksums are valid, so the bytes reach the record parser."""
    with contextlib.suppress(ValueError):
        parse_snapshot(serialize_snapshot({}, 1, [SnapshotRecord(KEY, {}, data)]))


def test_parsed_snapshot_exposes_keys_and_index() -> None:
    """A key that is not valid UTF-8 is escaped, and serializing reproduces the original bytes."""
    parsed = parse_snapshot(ARCHIVE)
    assert (parsed.index, parsed.meta["ID"]) == (17, "2-17")
    assert parsed.values.raw == {keys.EPOCH: b"7", "a\\xff": b""}
    assert serialize_snapshot(parsed.meta, parsed.index, parsed.records) == ARCHIVE


def test_record_of_an_unknown_type_is_copied_without_decoding() -> None:
    """This one is a map with an integer key, which the known types never have."""
    unknown = SnapshotRecord(99, {}, bytes([99]) + b"\x81\x01\x02")
    assert parse_snapshot(serialize_snapshot({}, 1, [unknown, *KEYS])).records == (unknown, *KEYS)


def test_archive_ends_with_exactly_two_empty_blocks() -> None:
    """Consul rejects any further padding."""
    plain = gzip.decompress(ARCHIVE)
    with tarfile.open(fileobj=io.BytesIO(plain)) as tar:
        last = tar.getmembers()[-1]
        assert [m.name for m in tar.getmembers()] == ["meta.json", "state.bin", "SHA256SUMS"]
    assert len(plain) == last.offset_data + 512 * -(-last.size // 512) + 1024


@pytest.mark.parametrize(
    ("archive", "message"),
    [
        (b"", "is not a Consul snapshot"),
        (b"plain text", "is not a Consul snapshot"),
        (ARCHIVE[:-20], "is not a Consul snapshot"),
        (gzip.compress(b"text"), "is not a Consul snapshot"),
        (gzip.compress(gzip.decompress(ARCHIVE).replace(b"epoch", b"eboch")), "is corrupt"),
    ],
)
def test_invalid_or_corrupt_archive_is_rejected(archive: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_snapshot(archive)


def test_truncated_record_is_rejected() -> None:
    """The state ends in the middle of a record, although the checksums are valid."""
    archive = serialize_snapshot({}, 1, [SnapshotRecord(KEY, {}, bytes([KEY]) + b"\xdf\x00\x00\x00\x09")])
    with pytest.raises(ValueError, match="unreadable record"):
        parse_snapshot(archive)
