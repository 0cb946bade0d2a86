"""Exclude state, secrets, development data and installed packages from source uploads and image builds."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Sequence
from pathlib import Path

from ...common.dockerfile import copied_paths
from ...common.paths import canonical_path
from ...config.yaml.variables import DOTENV_FILE
from ...session.workspace.services_file import SERVICES_FILE
from ..importers.builds import build_paths
from ..importers.model import ProjectDraft
from .model import Application
from .repository import Repository
from .secrets import secret_files

PACKAGES = (".venv", "venv", "node_modules")
_PROJECT_FILES = ("hosts.yml", SERVICES_FILE)  # editing them must not create a new version of the application
_ENV_FILES = (DOTENV_FILE, ".env.local")
_PRIVATE_IF_PRESENT = ("config/master.key", ".kamal", "db.sqlite3")
# Compose files and environment files can contain passwords.
_PRIVATE_NAME = re.compile(r"(docker-)?compose([.-].+)?\.ya?ml|\.env\.(dev|prod|stag)\w*(\.local)?")


def exclude_private_files(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Add patterns to `app.ignore` if a service uses the whole project directory as its source or build context."""
    if any(posixpath.normpath(str(draft.keys.get("source"))) == "." for draft in project.services):
        app.ignore[".nexusignore"] = (*(f"/{name}" for name in _PROJECT_FILES), *_ENV_FILES, *PACKAGES)
    if dockerfiles := [paths[1] for paths in map(build_paths, project.services) if paths and paths[0] == "."]:
        present = [
            name for name in (*_PRIVATE_IF_PRESENT, *app.development_data) if os.path.exists(repository.directory / name)
        ]
        private = dict.fromkeys(
            (
                ".git",
                *_ENV_FILES,
                *present,
                *filter(_PRIVATE_NAME.fullmatch, repository.names),
                *secret_files(project).values(),
            )
        )
        _exclude_from_images(repository, dockerfiles, list(private), app)


def _is_inside(repository: Repository, name: str) -> bool:
    return canonical_path((repository.directory / name).parent).is_relative_to(canonical_path(repository.directory))


def _exclude_from_images(
    repository: Repository, dockerfiles: Sequence[str], private: Sequence[str], app: Application
) -> None:
    """Exclude the private paths from the build context, unless a COPY instruction or a `!` pattern names them."""
    specific = [name for file in dockerfiles if repository.has(name := posixpath.normpath(f"{file}.dockerignore"))]
    ignore_files = [".dockerignore", *(name for name in specific if _is_inside(repository, name))]
    app.steps += [
        f"Add .nexus and .env to {name}, which replaces .dockerignore" for name in specific if name not in ignore_files
    ]
    named = [path for file in dockerfiles for path in copied_paths(repository.read(file))]
    for file in ignore_files:
        named += re.findall(r"(?m)^!(\S+)", repository.scan(file))  # `plan_ignore_files` reports an unreadable one
    needed = {name for name in (*private, *PACKAGES) if any(Path(p.lstrip("/")).is_relative_to(name) for p in named)}
    for file in ignore_files:
        # A project with its own Dockerfile and ignore file has already decided whether to copy the installed packages.
        has_decided = (file in repository.names or file in specific) and "Dockerfile" not in app.files
        optional = private if has_decided else [*private, *PACKAGES]
        app.ignore[file] = (".nexus", *_PROJECT_FILES, *(name for name in optional if name not in needed))
    app.notes += [
        f"{name} can end up in the image, because the Dockerfile or .dockerignore names it"
        for name in private
        if name in needed and os.path.lexists(repository.directory / name)
    ]
