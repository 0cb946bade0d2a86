"""Send and receive the files of a source or a static site between hosts."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from ..common import runtime
from ..protocol.delivery import ArtifactKind
from ..protocol.peers import Fetch
from ..protocol.source_manifest import Entry, parse_record, split_records
from . import install_source
from .peer_client import CHUNK_SIZE, Peer, decompress, require_space
from .store import version_path

MAX_MANIFEST_BYTES = 1 << 25  # about 250,000 files
_ABANDONED_SECONDS = 60  # without progress, after which an operator's upload has lost its connection


def open_part(version: Path, part: str, body: bytes) -> Iterable[bytes]:
    """Return the uncompressed content of a part for a peer. Raises LookupError or OSError."""
    if not (version.is_dir() and (manifest := install_source.read_manifest(version))):
        raise LookupError("the version is not installed")
    if part == "index":
        return [manifest]
    files, directory = _files_by_checksum(manifest), version.resolve()
    paths = [directory / files[sha256].path for sha256 in body.decode().split()]
    if not all(path.is_file() and path.resolve() == path for path in paths):  # a link could lead to any file of this host
        raise LookupError("a file was removed or replaced")
    return _read_files(paths)


def _read_files(paths: Iterable[Path]) -> Iterator[bytes]:
    for path in paths:
        with path.open("rb") as reader:
            yield from iter(partial(reader.read, CHUNK_SIZE), b"")


def _files_by_checksum(manifest: bytes) -> dict[str, Entry]:
    return {entry.sha256: entry for entry in map(parse_record, split_records(manifest)) if entry.sha256}


def receive_source(fetch: Fetch, peer: Peer, root: Path) -> None:
    """Install a version atomically. Raises PeerError, OSError, or ValueError if the peer's copy is invalid."""
    artifact, version = fetch.artifact, version_path(fetch.artifact, root)
    directory = version.parent
    install_source.create_directory(directory, "caddy" if artifact.kind == ArtifactKind.STATIC else "-")
    with ExitStack() as cleanup:
        cleanup.callback(os.close, fd := os.open(directory, os.O_RDONLY))
        fcntl.flock(fd, fcntl.LOCK_EX)  # excludes other fetches and prune-sources.sh
        while _has_active_upload(directory):
            runtime.sleep(0.2)
        cleanup.callback(os.close, install_source.lock(directory))
        # Partial files are not resumed: they are unverified, and would make the next sender's copy appear corrupt.
        discard_partial = partial(shutil.rmtree, directory / ".incoming", ignore_errors=True)
        discard_partial()
        cleanup.callback(discard_partial)
        cleanup.callback(os.chdir, Path.cwd())
        install_source.install(version, artifact.build, fetch.active, artifact.app, _PeerSender(peer, directory))


def _has_active_upload(directory: Path) -> bool:
    """Return whether an operator's upload holds the lock and makes progress. `install_source.lock` would kill it."""
    try:
        with (directory / ".lock").open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        with suppress(FileNotFoundError):
            changed = max(path.stat().st_mtime for path in (directory / ".lock", *directory.glob(".incoming/*")))
            return abs(runtime.wall_time() - changed) < _ABANDONED_SECONDS
        return True
    return False


class _PeerSender:
    """An `install_source.Sender`. The manifest is verified before `request`, so its sizes are trusted."""

    def __init__(self, peer: Peer, directory: Path) -> None:
        self._peer, self._directory = peer, directory
        self._manifest = self._buffer = b""
        self._content: Iterator[bytes] = iter(())

    def manifest(self, _known: Iterable[bytes], /) -> bytes:
        self._manifest = self._peer.read("index", MAX_MANIFEST_BYTES)
        return self._manifest

    def request(self, offsets: dict[str, int]) -> None:
        files = _files_by_checksum(self._manifest)
        size = sum(files[sha256].size for sha256 in offsets)
        require_space(self._directory, size)
        self._content = decompress(self._peer.stream("files", " ".join(offsets).encode()), size)

    def chunks(self, size: int) -> Iterator[bytes]:
        while size and (data := self._buffer or next(self._content, b"")):
            chunk, self._buffer = data[:size], data[size:]
            size -= len(chunk)
            yield chunk
