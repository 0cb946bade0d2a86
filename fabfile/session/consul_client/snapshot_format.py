"""Parse and serialize Consul snapshot archives.

A snapshot is a tar.gz archive whose state file is a sequence of records. Each record is a type number followed by a msgpack
value. Consul only ever adds type numbers, because snapshots must stay readable across versions. Only the types named below
are decoded, and unmodified records are written back byte for byte. This module performs no I/O.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import msgpack

from nexus_agents.protocol.view import KvView

KEY, SESSION, INDEX, TOKEN, POLICY, ROLE = _DECODED_KINDS = 2, 3, 16, 17, 19, 23
MAX_UNPACKED_BYTES = 1 << 30
_META_FILE, _STATE_FILE, _CHECKSUMS_FILE = "meta.json", "state.bin", "SHA256SUMS"


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """One record of the state file.

    Attributes:
        kind: Consul's type number.
        value: The decoded value, with Consul's field names. Strings are bytes. Empty for an unknown type.
        data: The type number and the value, exactly as encoded in the file.
    """

    kind: int
    value: Mapping[str, Any]
    data: bytes

    @classmethod
    def from_value(cls, kind: int, value: Mapping[str, Any]) -> SnapshotRecord:
        return cls(kind, value, bytes([kind]) + _encode_msgpack(value))


@dataclass(frozen=True)  # without slots, so that the properties can be cached
class Snapshot:
    """A parsed snapshot.

    Attributes:
        meta: Raft's metadata for the snapshot.
        index: The index of the last Raft log entry that it includes.
        records: The records, in file order.
    """

    meta: Mapping[str, Any]
    index: int
    records: tuple[SnapshotRecord, ...]

    @cached_property
    def keys(self) -> Mapping[str, SnapshotRecord]:
        """The KV records by key. Keys that are not valid UTF-8 are never managed ones, and appear escaped."""
        return {r.value["Key"].decode("utf-8", "backslashreplace"): r for r in self.records_of_kind(KEY)}

    @cached_property
    def values(self) -> KvView:
        """The KV store."""
        return KvView.from_raw({key: record.value.get("Value") or b"" for key, record in self.keys.items()})

    def records_of_kind(self, kind: int) -> tuple[SnapshotRecord, ...]:
        return tuple(r for r in self.records if r.kind == kind)


def is_complete(archive: bytes) -> bool:
    """Return whether the archive is not empty, and ends with the gzip checksum of its content."""
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(archive)) as file:
            return file.seek(0, io.SEEK_END) > 0
    except OSError, EOFError, zlib.error:
        return False


def parse_snapshot(archive: bytes) -> Snapshot:
    """Parse a snapshot archive and verify its checksums.

    Raises:
        ValueError: The archive is invalid. The message is phrased to follow the file name.
    """
    try:
        files = _extract_files(archive)
        checksums = {
            name: checksum
            for checksum, name in (line.split() for line in files[_CHECKSUMS_FILE].decode().splitlines() if line.strip())
        }
        meta, state = json.loads(files[_META_FILE]), files[_STATE_FILE]
    except (OSError, EOFError, tarfile.TarError, zlib.error, ValueError, KeyError) as error:
        raise ValueError("is not a Consul snapshot") from error
    if any(hashlib.sha256(files[name]).hexdigest() != checksums.get(name) for name in (_META_FILE, _STATE_FILE)):
        raise ValueError("is corrupt: checksum mismatch")
    try:
        header, *records = _parse_records(state)
    except (msgpack.UnpackException, ValueError, AttributeError) as error:  # a non-string key has no `decode`
        raise ValueError("contains an unreadable record") from error
    if (
        not isinstance(header.value.get("LastIndex"), int)
        or not isinstance(meta, dict)
        or any("Key" not in r.value for r in records if r.kind == KEY)
    ):
        raise ValueError("is not a readable Consul snapshot")
    return Snapshot(meta, header.value["LastIndex"], tuple(records))


def _parse_records(state: bytes) -> Iterator[SnapshotRecord]:
    """Yield the header, which has no type number, and then each record."""
    unpacker = msgpack.Unpacker(raw=True, max_buffer_size=max(1, len(state)), object_pairs_hook=_decode_keys)
    unpacker.feed(state)
    kind, offset = 0, 0
    while True:
        value = unpacker.unpack() if offset == 0 or kind in _DECODED_KINDS else unpacker.skip()
        yield SnapshotRecord(kind, value if isinstance(value, dict) else {}, state[offset : unpacker.tell()])
        if (offset := unpacker.tell()) == len(state):
            return
        kind = unpacker.unpack()  # a single byte below 128 is also a valid msgpack integer


def _decode_keys(pairs: Iterable[tuple[bytes, Any]]) -> dict[str, Any]:
    return {name.decode(): value for name, value in pairs}


def _encode_msgpack(value: Mapping[str, Any]) -> bytes:
    """Encode strings in the old msgpack format, the only one that Consul 1.8 reads."""
    packed: bytes = msgpack.packb(value, use_bin_type=False)
    return packed


def _extract_files(archive: bytes) -> dict[str, bytes]:
    with gzip.GzipFile(fileobj=io.BytesIO(archive)) as file:
        unpacked = file.read(MAX_UNPACKED_BYTES + 1)
    if len(unpacked) > MAX_UNPACKED_BYTES:
        raise ValueError("too large")
    files = {}
    with tarfile.open(fileobj=io.BytesIO(unpacked), mode="r:") as tar:
        for member in tar:
            if (content := tar.extractfile(member)) is not None:
                files[member.name] = content.read()
    return files


def serialize_snapshot(meta: Mapping[str, Any], index: int, records: Iterable[SnapshotRecord]) -> bytes:
    """Build a snapshot archive that Consul can restore."""
    state = _encode_msgpack({"LastIndex": index}) + b"".join(r.data for r in records)
    files = {_META_FILE: json.dumps({**meta, "Size": len(state)}).encode() + b"\n", _STATE_FILE: state}
    files[_CHECKSUMS_FILE] = "".join(f"{hashlib.sha256(c).hexdigest()}  {name}\n" for name, c in files.items()).encode()
    tar = b"".join(_tar_member(name, content) for name, content in files.items()) + 2 * tarfile.BLOCKSIZE * b"\0"
    return gzip.compress(tar, mtime=0)


def _tar_member(name: str, content: bytes) -> bytes:
    """Encode one tar member. TarFile pads the archive, and Consul rejects anything after the two end-of-archive blocks."""
    header = tarfile.TarInfo(name)
    header.size, header.mode = len(content), 0o600
    return header.tobuf(tarfile.USTAR_FORMAT) + content + -len(content) % tarfile.BLOCKSIZE * b"\0"
