"""Read the files to import from disk."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path

from ...common.errors import InputError
from ...session.artifacts.project_paths import ProjectPaths
from ...session.workspace.editing import read_config_text, split_bom
from ...session.workspace.git import find_in_index, list_tracked_files, read_blob, read_file_history, read_head
from ...session.workspace.services_file import with_git_commit
from .convert import ImportResult, convert_files
from .model import ProjectFiles, to_unix_newlines

_FILE_TYPES_HINT = "specify a Compose file, a Kamal deploy.yml or a Procfile"
_SAMPLE_FILE = re.compile(r"(?i)(?<![a-z])(example|sample|template|dist)(?![a-z])")
_MAX_OLD_VERSIONS = 100  # of one file, each of which is read with its own Git command


def import_files(file_list: str) -> ImportResult:
    """Read the input files and convert them to services.yml.

    Args:
        file_list: One path, or several comma-separated paths in the same directory.

    Raises:
        InputError: A file is unreadable or invalid.
    """
    paths = [Path(file_list)] if os.path.exists(file_list) else [Path(part.strip()) for part in file_list.split(",")]
    if len({path.parent for path in paths}) > 1:
        raise InputError([f"{file_list}: the files are in different directories"], "import each directory separately")
    texts = {path.name: _read_input(path) for path in paths}
    # Kamal's paths are relative to the project root, not to config/.
    directory = paths[0].parent
    root = directory.parent if directory.name == "config" else directory
    return convert_files(texts, open_project_files(root), with_git_commit(os.environ, root))


def _read_input(path: Path) -> str:
    return to_unix_newlines(split_bom(read_config_text(path, _FILE_TYPES_HINT))[1])


def open_project_files(directory: Path) -> ProjectFiles:
    """Return read access to the files of the project in `directory`."""
    paths = ProjectPaths(directory)

    def list_files(name: str) -> list[str]:
        resolved = paths.resolve(name)
        files = (path for path in sorted(resolved.rglob("*")) if path.is_file() and path.name != ".DS_Store")
        return [path.relative_to(resolved).as_posix() for path in islice(files, 100)]

    def check_path(name: str) -> None:
        paths.resolve(os.path.expanduser(name))  # the build and the operator's shell also expand ~

    def is_executable(name: str) -> bool:
        return bool(paths.resolve(name).stat().st_mode & 0o111)

    git = _GitFiles(directory, paths)
    return ProjectFiles(
        read=paths.read,
        list_files=list_files,
        check_path=check_path,
        is_executable=is_executable,
        list_tracked=lambda: git.files,
        is_tracked=git.is_tracked,
        is_in_git=git.is_in_git,
        find_published=git.find_published,
    )


class _GitFiles:
    """What Git has of a project directory. Each query of Git runs once."""

    def __init__(self, directory: Path, paths: ProjectPaths) -> None:
        self._directory, self._paths = directory, paths
        self._old_versions: dict[str, list[str]] = {}

    @cached_property
    def files(self) -> list[str]:
        return list_tracked_files(self._directory)

    def is_tracked(self, name: str) -> bool:
        return posixpath.normpath(name) in self._tracked

    def is_in_git(self, name: str, value: str) -> bool:
        if self.is_tracked(name):
            return True
        if name not in self._old_versions:
            blobs = read_file_history(self._directory / name)[:_MAX_OLD_VERSIONS]
            self._old_versions[name] = [read_blob(self._directory, blob) for blob in blobs]
        return any(value in text for text in self._old_versions[name])

    def find_published(self, lines: Sequence[str]) -> str:
        samples = (name for name, data in self._samples.items() if any(line.encode() in data for line in lines))
        return next(samples, "") or find_in_index(self._directory, "\n".join(lines))

    @cached_property
    def _tracked(self) -> frozenset[str]:
        return frozenset(self.files if read_head(self._directory) else ())

    @cached_property
    def _samples(self) -> dict[str, bytes]:
        samples = {}
        for path in (path for pattern in ("*", "*/*", "*/*/*") for path in self._directory.glob(pattern)):
            if _SAMPLE_FILE.search(path.name):
                name = path.relative_to(self._directory).as_posix()
                with suppress(OSError):
                    samples[name] = self._paths.read(name)
        return samples
