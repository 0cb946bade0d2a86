"""The descriptions of an application that `init --from` chooses between."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto

from ..common.errors import InputError
from ..common.formatting import quote_value
from . import stacks
from .packages import read_dependencies
from .repository import PLAIN_PATH, Repository

KAMAL_FILE = "config/deploy.yml"
FRAMEWORK = "framework"


class SourceKind(Enum):
    """The kinds of descriptions. AUTOMATIC leaves the choice to `init`."""

    AUTOMATIC = auto()
    COMPOSE = auto()
    KAMAL = auto()
    DOCKERFILE = auto()
    PROCFILE = auto()
    FRAMEWORK = auto()


_FILE_NAMES = {
    SourceKind.KAMAL: re.escape(KAMAL_FILE),
    SourceKind.COMPOSE: r"[^/]+\.ya?ml",  # only at the top, because its paths are copied to services.yml
    SourceKind.DOCKERFILE: r"(?i)(?!.*\.dockerignore$).*(docker|container)file[^/]*",
    SourceKind.PROCFILE: r"Procfile[^/]*",
}


@dataclass(frozen=True, slots=True)
class Source:
    """A value of `--from`. `path` is relative to the project, and empty unless it names a file."""

    kind: SourceKind = SourceKind.AUTOMATIC
    path: str = ""


def list_sources(repository: Repository, used: Collection[str] = ()) -> list[str]:
    """Return the values of `--from` that suit this project, except the `used` ones."""
    files = [name for name in (*repository.names, KAMAL_FILE) if _kind_of(repository, name)]
    names = [name for name in files if _kind_of(repository, name) is not SourceKind.COMPOSE or "compose" in name]
    names += [FRAMEWORK] if stacks.find_framework(repository, read_dependencies(repository)) else []
    return [name for name in names if name not in used]


def parse_source(repository: Repository, text: str) -> Source:
    """Validate `--from`, which may be empty. Raises InputError."""
    if text in ("", FRAMEWORK):
        return Source(SourceKind.FRAMEWORK if text else SourceKind.AUTOMATIC)
    path = posixpath.normpath(text).removeprefix(f"{repository.directory}/")
    if kind := _kind_of(repository, path):
        return Source(kind, path)
    problem = "must be a Dockerfile in this project, or a Compose file or Procfile in this directory"
    choices = ", ".join(list_sources(repository))
    raise InputError(
        [f"--from {quote_value(text)}: {problem if repository.has(path) else 'file not found'}"],
        f"choose one of: {choices}" if choices else "omit --from",
    )


def _kind_of(repository: Repository, path: str) -> SourceKind | None:
    if not (repository.has(path) and PLAIN_PATH.fullmatch(path)) or path.startswith(("/", "../")):
        return None
    return next((kind for kind, pattern in _FILE_NAMES.items() if re.fullmatch(pattern, path)), None)
