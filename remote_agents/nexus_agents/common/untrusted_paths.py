"""Change files as root in a directory that a service or an image has filled, without following its symlinks.

The host's coreutils are not safe for this: `chown -h` of uutils 0.8.0, as in Ubuntu 26.04, follows a link to a directory.
Each function trusts `root` itself, and reaches everything below it through descriptors, so a writer cannot race it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Iterator


def walk(root: str, ignored: Collection[str]) -> Iterator[tuple[int, str, os.stat_result]]:
    """Yield the directory's descriptor, the name and the `lstat` of each entry below `root`. Raises OSError.

    Other file systems and the top-level names in `ignored` are skipped. Use each name only with `dir_fd` and
    `follow_symlinks=False`.
    """
    top, device = f"{root}/", os.stat(root).st_dev
    for path, directories, files, descriptor in os.fwalk(top, onerror=_raise_unless_deleted):
        if os.fstat(descriptor).st_dev != device:
            directories.clear()
            continue
        if path == top:
            directories[:], files[:] = ([name for name in names if name not in ignored] for names in (directories, files))
        for name in (*directories, *files):
            with contextlib.suppress(FileNotFoundError):
                yield descriptor, name, os.lstat(name, dir_fd=descriptor)


def _raise_unless_deleted(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def change_owner(root: str, uid: int, gid: int, ignored: Collection[str]) -> None:
    """Give `root` and the entries that `walk` yields to this owner. A `gid` of -1 changes no group. Raises OSError."""
    os.chown(root, uid, gid)
    for directory, name, status in walk(root, ignored):
        if status.st_uid != uid or gid not in (-1, status.st_gid):
            with contextlib.suppress(FileNotFoundError):
                os.chown(name, uid, gid, dir_fd=directory, follow_symlinks=False)


@contextlib.contextmanager
def open_directory(root: str | os.PathLike[str], parts: Iterable[str]) -> Iterator[int]:
    """Yield a descriptor of the directory with these names below `root`. Raises NotADirectoryError for a symlink."""
    directory = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for part in parts:
            parent, directory = directory, os.open(part, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
            os.close(parent)
        yield directory
    finally:
        os.close(directory)


def renew_ctime(root: str, path: str) -> None:
    """Set the ctime of `path`, which is relative to `root`, to the current time. Raises OSError."""
    *parents, name = path.split("/")
    with open_directory(root, parents) as directory:
        status = os.lstat(name, dir_fd=directory)
        os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns), dir_fd=directory, follow_symlinks=False)
