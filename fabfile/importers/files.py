"""Read the files to import from disk."""

from __future__ import annotations

import os
from functools import cache
from itertools import islice
from pathlib import Path

from ..artifacts.project_paths import ProjectPaths
from ..common.errors import InputError
from ..workspace.editing import read_config_text, split_bom
from ..workspace.git import list_tracked_files
from ..workspace.services_file import with_git_commit
from .convert import ImportResult, convert_files
from .model import ProjectFiles

_FILE_TYPES_HINT = "specify a Compose file, a Kamal deploy.yml or a Procfile"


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
    return split_bom(read_config_text(path, _FILE_TYPES_HINT))[1].replace("\r\n", "\n")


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

    return ProjectFiles(paths.read, list_files, check_path, is_executable, cache(lambda: list_tracked_files(directory)))
