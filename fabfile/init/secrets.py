"""Decide where the value of each secret comes from."""

from __future__ import annotations

import posixpath
import re
from contextlib import suppress
from dataclasses import replace

from ..config.services.keys.secrets import decode_secret
from ..config.yaml.interpolation import InterpolationError, Interpolator
from ..importers.formats.compose_keys import OPTIONAL_SECRET_NOTE
from ..importers.model import ProjectDraft
from ..importers.safety import internal_secrets, is_guessable, is_weak
from ..importers.writer import secret_names
from ..workspace.git import find_in_index
from .model import Application
from .repository import Repository

_OPTIONAL = re.compile(r"\$\{\w+:?-\}")  # Compose's syntax for a variable that may be empty
_SAMPLE_FILE = re.compile(r"(?i)(?<![a-z])(example|sample|template|dist)(?![a-z])")


def collect_secrets(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Decide for each secret whether `init` stores its current value, generates a value, or leaves it to the operator.

    The results go to `app.secrets`, `app.random_secrets` and `app.missing_secrets`. Names that are already in
    `app.random_secrets` are skipped. An optional secret without a value is removed from its services.
    """
    internal, signing_keys = internal_secrets(project), internal_secrets(project, only_signing_keys=True)
    for name in (name for name in secret_names(project) if name not in app.random_secrets):
        value = _secret_value(repository, project, name)
        if name in internal and is_weak(value):
            app.random_secrets.append(name)
            if value:
                _report_replacement(project, name, app)
        elif not value and _is_optional(repository, project, app, name) and _comment_out(project, name):
            app.notes.append(f"{name} is optional and stays unset, so the application uses its default, if it has one")
        elif is_guessable(value, project):
            app.missing_secrets.append(name)
        elif (file := _find_published(repository, value)) and name in signing_keys:
            app.random_secrets.append(name)
            app.notes.append(
                f"{name} is published in {file}, so it gets a new value; for existing data: inv secrets.set {name}"
            )
        else:
            app.secrets[name] = value
            if file:
                app.notes.append(f"{name} is published in {file}; unless existing data needs it: inv secrets.set {name}")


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


def _find_published(repository: Repository, value: str) -> str:
    """Return the path of a sample file or a Git-tracked file that contains the value, or an empty string."""
    line = max(re.split(r"[\n$]", value), key=len)  # Compose doubles each $
    if len(line) < len("password"):  # a short value could match by chance
        return ""
    paths = (path for pattern in ("*", "*/*", "*/*/*") for path in repository.directory.glob(pattern))
    for path in (path for path in paths if _SAMPLE_FILE.search(path.name) and path.is_file()):
        with suppress(OSError):
            if line.encode() in repository.files.read(name := path.relative_to(repository.directory).as_posix()):
                return name
    return find_in_index(repository.directory, line)


def _report_replacement(project: ProjectDraft, name: str, app: Application) -> None:
    """Report that a weak secret gets a random value.

    If the database shares no secret with the other services, they probably have the old password in their code or files.
    The operator then gets a step to update them.
    """
    app.comments.append(f"{name} was short or well known, so it gets a random value")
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
