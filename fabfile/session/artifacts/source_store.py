"""Store versions of sources in the operator's cache, with each distinct file content stored once.

Uploads read from this store and never from the project. They therefore send exactly what was scanned and planned, and a
worker that joins later can get a version that the project directory no longer contains.

    objects/SHA256     the content of a file
    manifests/SHA256   a version
    indexes/KEY        what the last scan of one source found
    pins/NAME          the versions that one application needs in one cluster
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nexus_agents.protocol.source_manifest import parse_record, split_records

from ...common.atomic_write import write_atomically

CHUNK_SIZE = 1 << 20
UNDEPLOYED_LIFETIME = 86400  # seconds; a running deploy may still be about to upload such a version
RELEASED_LIFETIME = 3600  # seconds after its last scan; a deploy of another application may have the same version
UNUSED_LIFETIME = 180 * 86400  # seconds after which a cluster or project that was not deployed counts as abandoned


class DamagedObjectError(Exception):
    """A stored file is missing or corrupt. The next scan of its source stores it again."""


class SourceStore:
    """The sources in a cache directory, which all clusters and concurrent commands share."""

    def __init__(self, cache: Path) -> None:
        self.directory = cache / "sources"
        self.objects, self.indexes = self.directory / "objects", self.directory / "indexes"
        self._manifests, self._pins = self.directory / "manifests", self.directory / "pins"

    @contextmanager
    def locked(self, operation: int = fcntl.LOCK_SH) -> Iterator[None]:
        """Create the store and lock it. Writers share the lock, which protects objects that have no manifest yet."""
        for path in (self.directory, self.objects, self.indexes, self._manifests, self._pins):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)  # a source may contain confidential files
        with (self.directory / "lock").open("a+") as file:
            fcntl.flock(file, operation)
            yield

    def save_manifest(self, manifest: bytes) -> str:
        """Store a manifest whose objects are stored, and return its SHA-256."""
        sha256 = hashlib.sha256(manifest).hexdigest()
        path = self._manifests / sha256
        if path.exists() and path.read_bytes() == manifest:
            os.utime(path)
        else:
            write_atomically(path, manifest)
        return sha256

    def manifest(self, sha256: str) -> bytes:
        """Return a version's manifest, or b"" if it is missing or corrupt."""
        path = self._manifests / sha256
        manifest = path.read_bytes() if sha256.isalnum() and os.path.isfile(path) else b""
        return manifest if hashlib.sha256(manifest).hexdigest() == sha256 else b""

    def read_object(self, sha256: str, offset: int = 0) -> Iterator[bytes]:
        """Yield a file's content from byte `offset`. Raises DamagedObjectError in place of the last chunk.

        Objects are written without fsync, which would take minutes for a large source. A crash can damage many at once,
        so one damaged object causes all to be checked.
        """
        try:
            yield from self._verified_chunks(sha256, offset)
        except DamagedObjectError:
            for path in self.objects.glob("[!.]*"):
                try:
                    sum(map(len, self._verified_chunks(path.name, 0)))
                except DamagedObjectError:
                    path.unlink(missing_ok=True)
            raise

    def read_head(self, sha256: str) -> bytes:
        """Return the first 64 bytes of a file without verifying it, or b"" if it is not stored."""
        with suppress(OSError), open(f"{self.objects}/{sha256}", "rb") as file:
            return file.read(64)
        return b""

    def _verified_chunks(self, sha256: str, offset: int) -> Iterator[bytes]:
        actual, pending = hashlib.sha256(), b""
        with suppress(OSError), open(f"{self.objects}/{sha256}", "rb") as file:
            while chunk := file.read(CHUNK_SIZE):
                if pending:
                    yield pending
                actual.update(chunk)
                pending, offset = chunk[offset:], max(0, offset - len(chunk))
        if actual.hexdigest() != sha256:
            raise DamagedObjectError(sha256)
        yield pending

    def pinned(self, name: str) -> set[str]:
        """Return the versions that an application needed at its last deploy."""
        path = self._pins / name
        return set(path.read_text().split()) if path.exists() else set()

    def pin(self, name: str, versions: Collection[str]) -> None:
        """Record the versions that an application needs, and remove its former ones unless another one needs them."""
        path = self._pins / name
        with self.locked():
            former = self.pinned(name)
            if former != set(versions):
                write_atomically(path, "\n".join(sorted(versions)).encode())
            path.touch()
        self.prune(time.time(), released=former)

    def prune(self, now: float, released: Collection[str] = ()) -> None:
        """Remove the unpinned versions that are old, sooner if `released`. Does nothing while another command is writing."""
        with suppress(BlockingIOError), self.locked(fcntl.LOCK_EX | fcntl.LOCK_NB):
            for path in (*self._pins.iterdir(), *self.indexes.iterdir()):
                if now - path.stat().st_mtime > UNUSED_LIFETIME:
                    path.unlink()
            pinned = {version for path in self._pins.glob("[!.]*") for version in self.pinned(path.name)}
            unneeded = [
                path
                for path in self._manifests.iterdir()
                if path.name not in pinned
                and now - path.stat().st_mtime > (RELEASED_LIFETIME if path.name in released else UNDEPLOYED_LIFETIME)
            ]
            for path in unneeded:
                path.unlink()
            if unneeded:
                records = {record for name in os.listdir(self._manifests) for record in split_records(self.manifest(name))}
                for name in set(os.listdir(self.objects)) - {parse_record(record).sha256 for record in records}:
                    (self.objects / name).unlink()
