"""Decide where the value of each secret comes from."""

from __future__ import annotations

import posixpath
import re
from contextlib import suppress

from ..config.services.keys.secrets import decode_secret
from ..config.yaml.interpolation import InterpolationError, Interpolator
from ..importers.model import ProjectDraft
from ..importers.writer import secret_names
from .compose import is_database
from .model import Application
from .repository import Repository

# Variables whose value only the application itself must know, unlike the key of an external service.
_SIGNING_KEYS = ("SECRET_KEY", "DJANGO_SECRET_KEY", "SECRET_KEY_BASE", "SESSION_SECRET")
_DATABASE_PASSWORD = re.compile(r"(POSTGRES|MYSQL|MARIADB|MONGO_INITDB)(_ROOT)?_PASSWORD")


def collect_secrets(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Add each secret to `app` as one to store, to generate or to request. It may already list some to generate."""
    internal = {
        name
        for draft in project.services
        for variable, name in draft.keys.get("secrets", {}).items()
        if variable in _SIGNING_KEYS or (is_database(draft) and _DATABASE_PASSWORD.fullmatch(variable))
    }
    for name in (name for name in secret_names(project) if name not in app.random_secrets):
        if value := _secret_value(repository, project, name):
            app.secrets[name] = value
        elif name in internal:
            app.random_secrets.append(name)
        else:
            app.missing_secrets.append(name)


def _secret_value(repository: Repository, project: ProjectDraft, name: str) -> str:
    """Return the value that the secret has in the project, or an empty string if it has no valid one."""
    with suppress(OSError, ValueError, InterpolationError):
        if path := secret_files(project).get(name):
            return decode_secret(repository.files.read(path))
        return decode_secret(Interpolator(repository.lookup).interpolate(project.secret_values.get(name, "")).encode())
    return ""


def secret_files(project: ProjectDraft) -> dict[str, str]:
    """Return the secrets' files that are in the project directory, by name.

    services.yml does not show where a value came from, so a downloaded project could otherwise take any local file.
    """
    paths = {name: posixpath.normpath(path) for name, path in project.secret_paths.items()}
    return {name: path for name, path in paths.items() if re.fullmatch(r"\.?\w[\w ./@+-]*", path)}
