"""Install one version of a service's source atomically, receiving only what the host lacks.

usage: install_source install DIRECTORY VERSION CHECKSUM ACTIVE GROUP APP
       install_source clone DIRECTORY VERSION
  DIRECTORY  the directory of the service's versions
  CHECKSUM   the SHA-256 of the version's manifest
  ACTIVE     the published version, or -
  GROUP      the group that may read the sources of all services, or -
  APP        the application, which is the only one that prunes DIRECTORY

Stdin is one zlib stream. It starts with a line that lists the manifest's pages as `SHA256:SIZE`. The program then requests
the missing pages, and after that the missing files: it prints `need SHA256 OFFSET` for each, then `send`, and reads their
contents. It prints `installed` or `failed` at the end. If there is only one page, it follows without a request.

A file that is the same as in the active version becomes a hard link to it. Such a file is never opened for writing, and
its mode and time are never set. Every other file is a new inode with a verified checksum. It therefore has a new
modification time even if it returns to older content, which matters to servers that answer If-Modified-Since.

Creating the directories and links of a large source takes about a second. `clone` does that in advance, so that the next
`install` only applies the differences.

DIRECTORY contains .app, VERSION/, .VERSION.manifest, .VERSION.clone/, and during an upload .new/ and .incoming/SHA256.

The operator sends this module to hosts as a script, so it may import only `source_manifest` and the standard library.
"""

import fcntl
import hashlib
import os
import shutil
import stat
import subprocess
import sys
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from ..protocol.source_manifest import (
    DIRECTORY,
    EXECUTABLE,
    LINK,
    Entry,
    parse_record,
    split_pages,
    split_records,
)

_SIGKILL = 9
_CHUNK_SIZE = 1 << 17
_MAX_LINE_BYTES = 1 << 22  # 70 bytes for each page of 128 files
_MIN_BYTES_TO_SEARCH = 100_000  # receiving fewer is faster than searching large manifests


class Sender(Protocol):
    """The operator or the peer that provides a version. Everything that it returns is verified."""

    def manifest(self, known: Iterable[bytes], /) -> bytes:
        """Return the version's manifest, which may share pages with the `known` ones."""

    def request(self, offsets: dict[str, int]) -> None:
        """Request the files with these checksums, each from its offset in bytes."""

    def chunks(self, size: int) -> Iterator[bytes]:
        """Yield the next `size` bytes of the requested files."""


class Input:
    """The decompressed stdin. Reading past its end raises EOFError."""

    def __init__(self) -> None:
        self._stream, self._buffer = zlib.decompressobj(), b""

    def _fill(self) -> None:
        data = self._stream.unconsumed_tail
        while not (chunk := self._stream.decompress(data, _CHUNK_SIZE)):
            if not (data := os.read(0, _CHUNK_SIZE)):
                raise EOFError("the upload is incomplete")
        self._buffer += chunk

    def line(self) -> str:
        while b"\n" not in self._buffer:
            if len(self._buffer) > _MAX_LINE_BYTES:
                raise ValueError("the list of pages is too long")
            self._fill()
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line.decode()

    def chunks(self, size: int) -> Iterator[bytes]:
        while size:
            if not self._buffer:
                self._fill()
            chunk, self._buffer = self._buffer[:size], self._buffer[size:]
            size -= len(chunk)
            yield chunk

    def request(self, offsets: dict[str, int]) -> None:
        sys.stdout.write("".join(f"need {sha256} {offset}\n" for sha256, offset in offsets.items()) + "send\n")
        sys.stdout.flush()

    def manifest(self, known: Iterable[bytes]) -> bytes:
        sizes = dict(word.split(":") for word in self.line().split())
        pages = {hashlib.sha256(page).hexdigest(): page for manifest in known for page in split_pages(manifest)}
        missing = {sha256: 0 for sha256 in sizes if sha256 not in pages or len(sizes) == 1}
        if len(sizes) != 1:
            self.request(missing)
        for sha256 in missing:
            pages[sha256] = b"".join(self.chunks(int(sizes[sha256])))
        return b"".join(pages[sha256] for sha256 in sizes)


def _manifest_path(version: Path) -> Path:
    return version.with_name(f".{version.name}.manifest")


def read_manifest(version: Path) -> bytes:
    """Return a version's manifest, which is empty if its file is missing."""
    try:
        return _manifest_path(version).read_bytes()
    except FileNotFoundError:
        return b""


def _mode(entry: Entry) -> int:
    return stat.S_IFREG | (0o755 if entry.kind == EXECUTABLE else 0o644)


class _Base:
    """The version whose unchanged files are linked into the working directory."""

    def __init__(self, version: Path, manifest: bytes, is_cloned: bool = False) -> None:
        self._listed = split_records(manifest)
        self._records, self._is_cloned = set(self._listed), is_cloned
        self._fd = os.open(version, os.O_RDONLY)
        self._installed_at = _manifest_path(version).stat().st_mtime

    def retain_only(self, records: set[bytes]) -> None:
        """Remove all other entries from the clone."""
        for record in reversed(self._listed) if self._is_cloned else ():
            if record not in records:
                entry = parse_record(record)
                with suppress(FileNotFoundError):
                    (os.rmdir if entry.kind == DIRECTORY else os.unlink)(entry.path)

    def provide(self, record: bytes, entry: Entry) -> bool:
        """Reuse an entry. Returns False if it differs, cannot be linked, or was edited on this host."""
        if record not in self._records:
            return False
        if not entry.sha256:
            return self._is_cloned
        with suppress(OSError):
            if not self._is_cloned:
                os.link(entry.path, entry.path, src_dir_fd=self._fd, follow_symlinks=False)
            status = os.lstat(entry.path)
            if status.st_size == entry.size and status.st_mode == _mode(entry) and status.st_mtime <= self._installed_at:
                return True
        with suppress(FileNotFoundError):
            os.unlink(entry.path)
        return False


def _create_tree(records: list[bytes], base: _Base | None) -> list[Entry]:
    """Create the directories and links in the working directory, and return the files that are still missing."""
    directories, previous, missing = {""}, "", []
    if base:
        base.retain_only(set(records))
    for record in records:
        entry = parse_record(record)
        path = entry.path
        parent, _, name = path.rpartition("/")
        # Paths are unique and each parent is a real directory, so nothing is written through a link.
        if path <= previous or path[0] == "/" or parent not in directories or name in ("", ".", ".."):
            raise ValueError(f"invalid path {path!r}")
        previous = path
        if entry.kind == DIRECTORY:
            directories.add(path)
        if base and base.provide(record, entry):
            continue
        if entry.kind == DIRECTORY:
            os.mkdir(path)
        elif entry.kind == LINK:
            os.symlink(entry.target, path)
        elif entry.sha256.isalnum():
            missing.append(entry)
        else:
            raise ValueError(f"invalid checksum of {path!r}")
    return missing


def _has_content(path: str, entry: Entry) -> bool:
    sha256 = hashlib.sha256()
    with suppress(OSError):
        status = os.lstat(path)
        if stat.S_ISREG(status.st_mode) and status.st_size == entry.size:
            with open(path, "rb") as file:
                while chunk := file.read(_CHUNK_SIZE):
                    sha256.update(chunk)
            return sha256.hexdigest() == entry.sha256
    return False


def _find_local_copies(contents: dict[str, Entry], manifests: dict[Path, bytes]) -> dict[str, str]:
    """Return the path of a verified file in another version for each checksum that has one."""
    found: dict[str, str] = {}
    if sum(entry.size for entry in contents.values()) < _MIN_BYTES_TO_SEARCH:
        return found
    checksums = {sha256.encode() for sha256 in contents}
    for version, manifest in manifests.items():
        listed = (parse_record(r) for r in split_records(manifest) if not checksums.isdisjoint(r.split(b" ", 4)[3:4]))
        for entry in listed if manifest else contents.values():
            if entry.sha256 not in found and _has_content(f"{version}/{entry.path}", entry):
                found[entry.sha256] = f"{version}/{entry.path}"
    return found


def _receive_files(sender: Sender, contents: dict[str, Entry], incoming: Path) -> None:
    """Store each content as incoming/SHA256, continuing where an interrupted upload stopped."""
    offsets = dict.fromkeys(contents, 0)
    for file in incoming.iterdir():
        entry, size = contents.get(file.name), file.stat().st_size
        if entry and size < entry.size:
            offsets[file.name] = size
        elif entry and _has_content(str(file), entry):
            del offsets[file.name]
        else:
            file.unlink()
    sender.request(offsets)
    for sha256, offset in offsets.items():
        entry, path = contents[sha256], f"{incoming}/{sha256}"
        with open(path, "ab") as out:
            out.writelines(sender.chunks(entry.size - offset))
        if not _has_content(path, entry):
            raise ValueError(f"checksum mismatch in {entry.path!r}")


@contextmanager
def _building(target: Path, clone: Path | None = None) -> Iterator[None]:
    """Work in an empty directory, or in `clone`, and rename it to `target` once it is complete and on disk."""
    new = target.with_name(".new")
    shutil.rmtree(new, ignore_errors=True)  # left by a crash
    try:
        if clone:
            clone.rename(new)
        else:
            new.mkdir()
        os.chdir(new)
        yield
        os.utime(new)  # load balancers order the versions by this time
        subprocess.run(["/bin/sync", "-f", new], check=True)
        new.rename(target)
    finally:
        shutil.rmtree(new, ignore_errors=True)


def _add_files(missing: list[Entry], sender: Sender, manifests: dict[Path, bytes], incoming: Path) -> None:
    """Create these files in the working directory, from other versions or from the upload."""
    contents = {entry.sha256: entry for entry in missing}
    copies = _find_local_copies(contents, manifests)
    _receive_files(sender, {sha256: entry for sha256, entry in contents.items() if sha256 not in copies}, incoming)
    for entry in missing:
        if entry.sha256 in copies:
            shutil.copyfile(copies[entry.sha256], entry.path)
        else:
            os.rename(f"{incoming}/{entry.sha256}", entry.path)
            copies[entry.sha256] = entry.path
        os.chmod(entry.path, stat.S_IMODE(_mode(entry)))
        os.utime(entry.path, (entry.mtime, entry.mtime) if entry.mtime else None)


def _owner(version: Path) -> str:
    with suppress(OSError):
        return version.with_name(".app").read_text()
    return ""


def install(version: Path, checksum: str, active: str, app: str, sender: Sender) -> None:
    """Create the directory `version` unless it exists. The caller holds the `lock`. Changes the working directory.

    Raises:
        ValueError: The sender's data does not match `checksum`.
    """
    version.with_name(".app").write_text(f"{app}\n")
    if version.is_dir():
        return
    own = sorted(version.parent.glob("[!.]*"), key=lambda path: (path.name != active, -path.stat().st_mtime))
    # Another service with the same source. Those of other applications could be pruned meanwhile.
    shared = [path for path in version.parent.parent.glob(f"*/{version.name}") if _owner(path) == _owner(version)][:1]
    manifests = {path: read_manifest(path) for path in (*own, *shared)}
    manifest = sender.manifest([manifests[path] for path in shared or own[:1]])
    if hashlib.sha256(manifest).hexdigest() != checksum:
        raise ValueError("checksum mismatch in the list of files")
    base, clone, incoming = None, None, version.with_name(".incoming")
    if own and manifests[own[0]]:
        clone = _clone_path(own[0]) if _clone_path(own[0]).is_dir() else None
        base = _Base(own[0], manifests[own[0]], is_cloned=clone is not None)
    incoming.mkdir(exist_ok=True)
    try:
        with _building(version, clone):
            _add_files(_create_tree(split_records(manifest), base), sender, manifests, incoming)
            _manifest_path(version).write_bytes(manifest)
            incoming.rmdir()
    except (OSError, ValueError) as error:
        if not isinstance(error, BrokenPipeError):  # the data is corrupt, or the disk may be full
            shutil.rmtree(incoming, ignore_errors=True)
            _manifest_path(version).unlink(missing_ok=True)
        raise


def _clone_path(version: Path) -> Path:
    return version.with_name(f".{version.name}.clone")


def _clone(version: Path) -> None:
    """Make this the service's only version with a clone."""
    manifest = read_manifest(version)
    if manifest and not _clone_path(version).exists():
        for other in list(version.parent.glob(".*.clone")):
            shutil.rmtree(other.rename(version.with_name(".new")))
        with _building(_clone_path(version)):
            _create_tree(split_records(manifest), _Base(version, manifest))


def lock(directory: Path) -> int:
    """Become the only upload of this service until the returned file descriptor is closed.

    Uploads run under the lock of the application or the cluster. Another one is therefore waiting for data from a lost
    connection, which the SSH server may not notice for hours, and is killed. A fetch from a peer is awaited.
    """
    fd = os.open(directory / ".lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        with suppress(OSError, ValueError):
            pid = int(os.read(fd, 20))
            if bytes(directory) in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, _SIGKILL)
        fcntl.flock(fd, fcntl.LOCK_EX)
    os.pwrite(fd, b"%20d" % os.getpid(), 0)
    return fd


def create_directory(directory: Path, group: str) -> None:
    """Create the directory of a service's versions. `group` is GROUP in the usage."""
    directory.parent.mkdir(mode=0o700, exist_ok=True)  # a service can see only its own source
    if group != "-":
        with suppress(LookupError, PermissionError):
            shutil.chown(directory.parent, group=group)
            directory.parent.chmod(0o750)
    directory.mkdir(exist_ok=True)


def main(arguments: list[str]) -> int:
    """Run the command, and return the exit code."""
    return run(arguments, Input())


def run(arguments: list[str], sender: Sender) -> int:
    """Like `main`, with the upload from this sender."""
    verb, location, version, *rest = arguments
    directory = Path(location)
    if not version.isalnum():
        return os.EX_USAGE
    os.umask(0o022)
    try:
        if verb == "clone":
            lock(directory)
            _clone(directory / version)
            return 0
        checksum, active, group, app = rest
        create_directory(directory, group)
        lock(directory)
        install(directory / version, checksum, active, app, sender)
    except (OSError, EOFError, ValueError, zlib.error, subprocess.CalledProcessError) as error:
        sys.stderr.write(f"cannot install the files of {directory.name}: {error}\n")
        sys.stdout.write("failed\n")
        return 1
    sys.stdout.write("installed\n")
    return 0
