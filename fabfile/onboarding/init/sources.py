"""List the sources that can describe an application, such as a Compose file, and let the operator choose one."""

from __future__ import annotations

import os
import posixpath
import re
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from ...common.errors import InputError
from ...common.formatting import quote_value
from . import stacks
from .model import Questions
from .packages import read_dependencies
from .repository import PLAIN_PATH, Repository

KAMAL_FILE = "config/deploy.yml"
FRAMEWORK = "framework"
_MAX_DEPTH = 3  # directories
_NOT_THE_PROJECT = re.compile(r"\.(?!docker$).*|node_modules|venv|vendor")
_NOT_FOR_PRODUCTION = re.compile(
    r"(?i)(?<![a-z])(tests?|e2e|ci|docs?|dev\w*|local|debug|override|nginx|db|deb\w*|rpm)(?![a-z])|(^|/)examples?/"
)


class SourceKind(Enum):
    """The kind of a source. AUTOMATIC leaves the choice to `init`."""

    AUTOMATIC = auto()
    COMPOSE = auto()
    KAMAL = auto()
    DOCKERFILE = auto()
    PROCFILE = auto()
    FRAMEWORK = auto()


_FILE_NAMES = {
    SourceKind.KAMAL: re.escape(KAMAL_FILE),
    SourceKind.COMPOSE: r".+\.ya?ml",
    SourceKind.DOCKERFILE: r"(?i)(?!.*\.(dockerignore|md|j2|sh|py|[jt]s|go|rb)$).*(docker|container)file[^/]*",
    SourceKind.PROCFILE: r"Procfile[^/]*",
}


@dataclass(frozen=True, slots=True)
class Source:
    """The source that the operator selected, with `--from` or at the prompt.

    Attributes:
        path: Relative to the project, and empty unless the source is a file.
        is_answer: Whether the source was selected at the prompt. `init` may then build the Dockerfile instead of pulling
            an image that the Compose file names. With `--from`, it keeps the images.
    """

    kind: SourceKind = SourceKind.AUTOMATIC
    path: str = ""
    is_answer: bool = False


def list_files(repository: Repository, *kinds: SourceKind) -> list[str]:
    """Return the paths of the files of these kinds (default: all kinds), with the shallowest paths first."""
    names = []
    for parent, directories, files in os.walk(repository.directory):
        path = Path(parent).relative_to(repository.directory)
        directories[:] = [d for d in directories if len(path.parts) < _MAX_DEPTH and not _NOT_THE_PROJECT.fullmatch(d)]
        for name in ((path / file).as_posix() for file in files):
            kind = _kind_of(repository, name)
            if kind and kind in (kinds or _FILE_NAMES) and (kind is not SourceKind.COMPOSE or "compose" in name):
                names.append(name)
    return sorted(names, key=lambda name: (name.count("/"), name))


def production_candidates(repository: Repository, kind: SourceKind) -> list[str]:
    """Return the files of a kind, best candidate first, without paths that suggest another use, such as tests."""
    names = (name for name in list_files(repository, kind) if not _NOT_FOR_PRODUCTION.search(name))
    return sorted(names, key=lambda name: ("prod" not in name, name.count("/"), len(name)))


def list_sources(repository: Repository) -> list[str]:
    """Return the values of `--from` that suit this project."""
    sources = list_files(repository)
    if stacks.find_framework(repository, read_dependencies(repository)):
        sources.append(FRAMEWORK)
    return sources


def choose_source(repository: Repository, questions: Questions, default: str) -> Source:
    """Ask the operator which source to read. `default` is the automatic choice, which need not be a file."""
    choices = list(dict.fromkeys(filter(None, (default, *list_sources(repository)))))
    by_number = {str(number): name for number, name in enumerate(choices, 1)}
    listing = "".join(f"\n  {number}. {name}" for number, name in by_number.items())
    answer = questions.ask(
        "Which one describes production?",
        "1",
        lambda text: "" if text in (*by_number, *choices) else f"Enter a number from 1 to {len(choices)}.",
        intro=f"This project has several descriptions:{listing}",
    )
    name = by_number.get(answer, answer)
    return Source() if name == default else replace(parse_source(repository, name), is_answer=True)


def parse_source(repository: Repository, text: str) -> Source:
    """Validate `--from`, which may be empty. Raises InputError."""
    if text in ("", FRAMEWORK):
        return Source(SourceKind.FRAMEWORK if text else SourceKind.AUTOMATIC)
    path = posixpath.normpath(text).removeprefix(f"{repository.directory}/")
    if kind := _kind_of(repository, path):
        return Source(kind, path)
    problem = "must be a Compose file or a Dockerfile in this project, or a Procfile in this directory"
    choices = ", ".join(list_sources(repository))
    raise InputError(
        [f"--from {quote_value(text)}: {problem if repository.has(path) else 'file not found'}"],
        f"choose one of: {choices}" if choices else "omit --from",
    )


def _kind_of(repository: Repository, path: str) -> SourceKind | None:
    kind = next((kind for kind, pattern in _FILE_NAMES.items() if re.fullmatch(pattern, path)), None)
    return (
        kind if kind and PLAIN_PATH.fullmatch(path) and repository.has(path) and not path.startswith(("/", "../")) else None
    )
