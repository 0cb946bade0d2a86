"""Prevent local paths in the configuration from exposing secrets or leaving the project.

Code that reads, packs or builds from a path in services.yml or in an imported file must go through `ProjectPaths`. It
refuses state directories, version control directories, private keys and symbolic links that leave the project.
"""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import chain, takewhile
from pathlib import Path
from typing import IO

from ...common.paths import canonical_path, display_path
from ...common.secret_detection import has_private_key, is_archive, looks_secret
from ...config.yaml.document import MAX_YAML_BYTES
from ...config.yaml.file_reader import PathRefusedError, PrivateKeyError
from .archive_scan import scan_archive

_STATE_NAME = ".nexus"
_VCS_DIRECTORIES = frozenset((".git", ".hg", ".svn"))  # their configuration can contain credentials
_CHUNK_SIZE = 1 << 20
_PRIVATE_KEY_MESSAGE = "contains a private key; store the key with `inv secrets.set` and use secret_files"


class ProjectPaths:
    """Check paths that are relative to `directory`, the directory of services.yml or of the imported file.

    The project is the Git checkout that contains `directory`, or else `directory` itself. `state` is the cluster's state
    directory, if known. `.nexus` directories and $NEXUS_STATE are always protected.
    """

    def __init__(self, directory: Path, state: Path | None = None, env: Mapping[str, str] = os.environ) -> None:
        self.directory = canonical_path(directory)
        roots = [self.directory / _STATE_NAME]
        if configured := env.get("NEXUS_STATE"):
            roots.append(Path(os.path.expanduser(configured)))
        self._state_roots = [*roots, state.parent] if state else roots
        self._state = [state] if state else []

    @cached_property
    def state_directories(self) -> tuple[Path, ...]:
        """The resolved state directories of all clusters, and the directories that group them."""
        clusters = [file.parent for root in self._state_roots for file in root.glob("*/secrets.json")]
        directories = dict.fromkeys(map(canonical_path, (*self._state_roots, *self._state, *clusters)))
        # With NEXUS_STATE=. the project is inside the state root, and only the clusters' own directories are state.
        return tuple(path for path in directories if not self.directory.is_relative_to(path))

    def is_state(self, path: Path) -> bool:
        """Return whether a resolved path is a state directory or is inside one."""
        # This runs for each directory of a project, and `is_relative_to` would create a path for each of its parents.
        is_inside = (path.parts[: len(state.parts)] == state.parts for state in self.state_directories)
        return _STATE_NAME in self._unshared_parts(path) or any(is_inside)

    def resolve(self, name: str | Path) -> Path:
        """Return the path with all links resolved. It need not exist. Raises PathRefusedError.

        A path that is written with `..` may be outside the project, because a reviewer can see that. A link hides it.
        """
        if "\0" in str(name):
            raise PathRefusedError(name, "is not a valid path")
        path = canonical_path(self.directory / name)
        if self.is_state(path):
            raise PathRefusedError(
                name, f"resolves to {display_path(path)}: a state directory contains the cluster's secrets"
            )
        if vcs_parts := _VCS_DIRECTORIES.intersection(self._unshared_parts(path)):
            raise PathRefusedError(
                name, f"resolves into {min(vcs_parts)}, a version control directory; use a path outside it"
            )
        follows_link = os.path.realpath(self.directory / name) != os.path.normpath(self.directory / name)
        if follows_link and not path.is_relative_to(self._project):
            reason = f"follows a symbolic link out of the project, to {display_path(path)}; copy the target into the project"
            raise PathRefusedError(name, reason)
        self.check_hard_link(name, path)
        return path

    def read(self, name: str) -> bytes:
        """Return up to MAX_YAML_BYTES + 1 bytes of a file. Raises PathRefusedError or another OSError."""
        path = self.resolve(name)
        if path.exists() and not path.is_file():  # opening a pipe would block
            raise OSError(errno.EISDIR if path.is_dir() else errno.EINVAL, "is not a regular file", name)
        with path.open("rb") as file:
            content = file.read(MAX_YAML_BYTES + 1)
        try:
            scan_chunks(name, path, iter([content]), lambda: io.BytesIO(content))
        except PrivateKeyError as error:
            error.content = content
            raise
        return content

    def check_hard_link(self, name: str | Path, path: Path) -> None:
        """Raise PathRefusedError if `path` is another name for a file in a state directory."""
        if os.path.isfile(path):
            self.check_inode(name, path.stat())

    def check_inode(self, name: str | Path, status: os.stat_result) -> None:
        """Like `check_hard_link`, for a file whose status is known."""
        if status.st_nlink > 1 and (status.st_dev, status.st_ino) in self._state_inodes:
            raise PathRefusedError(name, "is a hard link to a file in the state directory; remove the link")

    def _unshared_parts(self, path: Path) -> tuple[str, ...]:
        """Return the components of a resolved path that it does not share with `directory`."""
        shared = takewhile(lambda pair: pair[0] == pair[1], zip(path.parts, self.directory.parts, strict=False))
        return path.parts[len(list(shared)) :]

    @cached_property
    def _project(self) -> Path:
        home = canonical_path(Path(os.path.expanduser("~")))
        # A home directory under version control is not a project: it contains ~/.ssh and ~/.aws.
        candidates = (path for path in (self.directory, *self.directory.parents) if not home.is_relative_to(path))
        return next((path for path in candidates if os.path.lexists(path / ".git")), self.directory)

    @cached_property
    def _state_inodes(self) -> frozenset[tuple[int, int]]:
        return frozenset((status.st_dev, status.st_ino) for root in self.state_directories for status in _stat_files(root))


def scan_file(name: str, path: Path) -> bool:
    """Return whether a file that is about to be uploaded looks like a secret.

    `name` is the file's name in messages, and `path` is its resolved location. Raises PathRefusedError for a private key
    or an archive of a state directory.
    """
    with path.open("rb") as file:
        return scan_chunks(name, path, iter(lambda: file.read(_CHUNK_SIZE), b""), lambda: path.open("rb"))


def scan_chunks(name: str, path: Path, chunks: Iterator[bytes], reopen: Callable[[], IO[bytes]]) -> bool:
    """Like `scan_file`, for a file given as consecutive chunks. It can return before `chunks` is exhausted.

    `reopen` is called only for an archive.
    """
    start = next(chunks, b"")
    if has_private_key(chain([start], chunks)):
        raise PrivateKeyError(name, _PRIVATE_KEY_MESSAGE)
    if is_archive(name, start):
        with reopen() as file:
            if scan_archive(name, file):
                return True
    return looks_secret(path.as_posix(), start)


def _stat_files(root: Path) -> Iterator[os.stat_result]:
    for directory, _, names in os.walk(root):
        for name in names:
            try:
                yield os.lstat(os.path.join(directory, name))
            except FileNotFoundError:  # a temporary file of a concurrent command
                continue
