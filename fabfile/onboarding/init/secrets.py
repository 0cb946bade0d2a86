"""Decide where the value of each secret comes from."""

from __future__ import annotations

import posixpath
import re
from contextlib import suppress
from dataclasses import replace

from ...config.services.keys.secrets import decode_secret
from ...config.yaml.interpolation import InterpolationError, Interpolator
from ..importers.builds import build_paths, read_stage
from ..importers.formats.compose_keys import OPTIONAL_SECRET_NOTE
from ..importers.model import ProjectDraft
from ..importers.published import PublishedValues, is_public
from ..importers.safety import internal_secrets, is_guessable, is_weak, well_known_names
from ..importers.secrets import is_secret
from ..importers.writer import secret_names
from .model import Application
from .repository import Repository

_OPTIONAL = re.compile(r"\$\{\w+:?-\}")  # Compose's syntax for a variable that may be empty
_PASSWORD_NAME = re.compile(r"\w*(PASSWORD|PASSWD|_PASS)")


def collect_secrets(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Decide for each secret whether `init` stores its current value, generates a value, or leaves it to the operator.

    The results go to `app.secrets`, `app.random_secrets` and `app.missing_secrets`. Names that are already in
    `app.random_secrets` are skipped. An optional secret without a value is removed from its services. A published value
    is never stored.
    """
    internal, known_names = internal_secrets(project), well_known_names(project)
    published, paths = PublishedValues(project, repository.files, repository.lookup), secret_files(project)
    for name in (name for name in secret_names(project) if name not in app.random_secrets):
        value = _secret_value(repository, project, name)
        if value and (name in project.plain_secrets or is_public(name, value)):
            app.secrets[name] = value
        elif name in internal and is_weak(value):
            app.random_secrets.append(name)
            if value:
                app.comments.append(f"{name} was short or well known, so it gets a random value")
                _check_clients(project, name, app)
        elif not value and _is_optional(repository, project, app, name) and _comment_out(project, name):
            app.notes.append(f"{name} is optional and stays unset, so the application uses its default, if it has one")
        elif is_guessable(value, known_names):
            app.missing_secrets.append(name)
        elif not (
            file := published.find_file(name, paths[name], value)
            if name in paths
            else published.find(name, project.secret_values[name])
        ):
            app.secrets[name] = value
        elif name in internal:
            app.random_secrets.append(name)
            app.notes.append(
                f"{name} is published in {file}, so it gets a new value; for existing data: inv secrets.set {name}"
            )
            if name not in internal_secrets(project, only_signing_keys=True):
                _check_clients(project, name, app)
        else:
            app.missing_secrets.append(name)
            app.notes.append(f"{name} is published in {file}, so that value is not used")


def override_image_passwords(repository: Repository, project: ProjectDraft) -> None:
    """Give each service a secret for the passwords that its Dockerfile sets with ENV, if Git has that file."""
    for draft in project.services:
        if not (paths := build_paths(draft)) or not repository.files.is_tracked(posixpath.join(*paths)):
            continue
        for name, value in read_stage(draft.keys["build"], repository.files).env:
            is_password = _PASSWORD_NAME.fullmatch(name) and "$" not in value and is_secret(name, value)
            if is_password and name not in draft.variables:
                draft.keys.setdefault("secrets", {}).setdefault(name, name)


def _is_optional(repository: Repository, project: ProjectDraft, app: Application, name: str) -> bool:
    """Return whether every reference to the variable has an empty default, as in `${NAME:-}`.

    `project` records only one reference, so this function searches the input files for the others.
    """
    if not _OPTIONAL.fullmatch(project.secret_values.get(name, "")):
        return False
    text = "\n".join(repository.read(source) for source in (app.found, *app.used_sources) if repository.has(source))
    return all(map(_OPTIONAL.fullmatch, re.findall(rf"\$\{{?{re.escape(name)}\b(?:[^}}\s]*\}})?", text)))


def _comment_out(project: ProjectDraft, name: str) -> bool:
    """Replace a secret with a comment in the services that use it, and return whether the secret was replaced.

    Nothing changes if a database uses the secret, or if a service also refers to it outside its `secrets` key.
    """
    users = [draft for draft in project.services if name in secret_names(ProjectDraft([draft]))]
    remaining = [{key: secret for key, secret in draft.keys.get("secrets", {}).items() if secret != name} for draft in users]
    without = [
        replace(draft, keys=draft.keys | {"secrets": secrets}) for draft, secrets in zip(users, remaining, strict=True)
    ]
    if any(draft.is_database for draft in users) or name in secret_names(ProjectDraft(without)):
        return False
    for draft, secrets in zip(users, remaining, strict=True):
        draft.keys = {
            key: value for key, value in (draft.keys | {"secrets": secrets}).items() if key != "secrets" or secrets
        }
        draft.notes = [note for note in draft.notes if note.text != OPTIONAL_SECRET_NOTE.format(name)]
        draft.note_decision(
            "secrets", f"{name} is optional; to use it, list it under secrets, and run inv secrets.set {name}"
        )
    return True


def _check_clients(project: ProjectDraft, name: str, app: Application) -> None:
    """Add a step if no other service shares a secret with the one whose secret `name` is replaced.

    The clients of such a database probably have the old password in their code or files.
    """
    users = [draft for draft in project.services if name in secret_names(ProjectDraft([draft]))]
    clients = ProjectDraft([draft for draft in project.services if not draft.is_database])
    if clients.services and not {*secret_names(ProjectDraft(users))} & {*secret_names(clients)}:
        app.steps.append(f"Add {name} to the secrets of the services that use {users[0].name}, and make them read it")


def _secret_value(repository: Repository, project: ProjectDraft, name: str) -> str:
    """Return the value that the secret has in the project, or an empty string if it is missing or invalid."""
    with suppress(OSError, ValueError, InterpolationError):
        if path := secret_files(project).get(name):
            return decode_secret(repository.files.read(path))
        return decode_secret(Interpolator(repository.lookup).interpolate(project.secret_values.get(name, "")).encode())
    return ""


def secret_files(project: ProjectDraft) -> dict[str, str]:
    """Return the path of each secret's file, by secret name. Files outside the project directory are omitted.

    services.yml does not show where a value came from, so a downloaded project could otherwise read any local file
    unnoticed.
    """
    paths = {name: posixpath.normpath(path) for name, path in project.secret_paths.items()}
    return {name: path for name, path in paths.items() if re.fullmatch(r"\.?\w[\w ./@+-]*", path)}
