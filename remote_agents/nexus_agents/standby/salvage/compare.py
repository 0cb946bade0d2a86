"""Compare an old copy with its base and with the site. Functions follow no symlink, and raise OSError.

The base is the last snapshot that the standby had received. A file that the base lacks has never reached the site, so the
site cannot have deleted it. Each root has one directory per volume.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path

from ...common.database_files import HEADER_SIZE, data_directory, is_database_file
from ...common.untrusted_paths import open_directory
from ...protocol.salvage import Outcome, StrandedFile

ABSENT = (FileNotFoundError, NotADirectoryError)  # `open_directory` raises the second for a symlink too
_LOCK_SUFFIXES = (".lock", ".pid")  # a dead process's lock would block the running service


def find_new_files(old: Path, base: Path | None, volume: str, copy: str) -> list[StrandedFile]:
    """Return the volume's files that are in `old` and not in `base`, except empty ones, locks and those of databases.

    Without a base, all files count as new, and have no witnesses.
    """
    sizes, inodes, databases = dict[str, int](), dict[str, int](), set[str | None]()
    for directory, descriptor, entries in _walk(old, volume):
        known = _list_names(base, directory)
        for entry in entries:
            databases.add(data_directory(path := f"{directory}/{entry.name}"))
            if entry.name not in known:
                inodes[path] = entry.inode()
                if entry.is_file(follow_symlinks=False) and (size := _salvageable_size(descriptor, entry.name)):
                    sizes[path] = size
    paths = sorted(path for path in sizes if databases.isdisjoint(_lineage(path)))
    former = _find_inodes(base, volume, set(inodes.values())) if base and paths else {}

    def witnesses(path: str) -> tuple[str, ...]:
        nearest = [each for each in _lineage(path) if each not in inodes][-1]
        return (nearest, *(former[inodes[each]] for each in _lineage(path) if inodes.get(each) in former))

    return [StrandedFile(copy=copy, path=p, size=sizes[p], witnesses=witnesses(p) if base else ()) for p in paths]


def check_site(site: Path, file: StrandedFile) -> Outcome | None:
    """Return why the site does not need the file, or None if it does."""
    try:
        _lstat(site, file.path)
    except NotADirectoryError:  # a file or a symlink has the name of one of its directories
        return Outcome.EXISTS
    except FileNotFoundError:
        try:
            for witness in file.witnesses:
                _lstat(site, witness)
        except ABSENT:
            return Outcome.DELETED
        return None
    return Outcome.EXISTS


@contextmanager
def open_file(directory: int, name: str) -> Iterator[int]:
    """Yield a descriptor for reading a regular file."""
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError("it is no longer a regular file")
        yield descriptor
    finally:
        os.close(descriptor)


def _lstat(root: Path, path: str) -> None:
    *parents, name = path.split("/")
    with open_directory(root, parents) as directory:
        os.lstat(name, dir_fd=directory)


def _lineage(path: str) -> Iterator[str]:
    """Yield `a`, `a/b` and `a/b/c` for `a/b/c`."""
    return accumulate(path.split("/"), "{}/{}".format)


def _walk(root: Path, volume: str) -> Iterator[tuple[str, int, list[os.DirEntry[str]]]]:
    """Yield the path, a descriptor and the entries of each directory. Unlike `os.fwalk`, this works at any depth."""
    pending = [volume]
    while pending:
        path = pending.pop()
        with suppress(*ABSENT), open_directory(root, path.split("/")) as descriptor:
            entries = list(os.scandir(descriptor))
            pending += (f"{path}/{entry.name}" for entry in entries if entry.is_dir(follow_symlinks=False))
            yield path, descriptor, entries


def _list_names(root: Path | None, path: str) -> Collection[str]:
    if root:
        with suppress(*ABSENT), open_directory(root, path.split("/")) as descriptor:
            return set(os.listdir(descriptor))
    return ()


def _find_inodes(root: Path, volume: str, wanted: Collection[int]) -> dict[int, str]:
    """Return a path of each wanted inode that exists. A snapshot has the same inode numbers as its subvolume."""
    found = ((path, entry) for path, _, entries in _walk(root, volume) for entry in entries if entry.inode() in wanted)
    return {entry.inode(): f"{path}/{entry.name}" for path, entry in found}


def _salvageable_size(directory: int, name: str) -> int:
    """Return the file's size, or 0 if it must not be copied or cannot be read."""
    with suppress(OSError), open_file(directory, name) as file:  # one damaged file must not hide the others
        if not (name.endswith(_LOCK_SUFFIXES) or is_database_file(name, os.read(file, HEADER_SIZE))):
            return os.fstat(file).st_size
    return 0
