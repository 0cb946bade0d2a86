"""Make a new services.yml independent of the env files that a fresh clone lacks."""

from __future__ import annotations

import posixpath
import re
from functools import partial
from typing import Any

from ...config.yaml.variables import DOTENV_FILE
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.secrets import is_secret
from ..importers.values import escape_interpolation, try_interpolate
from ..importers.writer import secret_names
from .files import is_ignored
from .model import Application
from .repository import Repository

_REFERENCE = re.compile(r"\$\$|\$\{(\w+)(?::?[-?+][^{}]*)?\}")
# These values were private, and services.yml is committed. So the tests are wider than those for a password.
_PRIVATE_NAME = re.compile(r"(?i)(PASS(WORD|WD)?|PWD|SECRET|TOKEN|KEY|CREDENTIAL|PRIVATE|WEBHOOK|SALT|PEPPER)S?(_|$)|AUTH$")
_HARMLESS_VALUE = re.compile(r"|[0-9]{1,5}[a-z]?|true|false|yes|no|on|off|/[a-z_./-]*", re.IGNORECASE)
_TOKEN = re.compile(r"(?=[\w+=-]*[0-9])(?=[\w+=-]*[A-Za-z])[\w+=-]{20}")
_BASE64_RUN = re.compile(r"[A-Za-z0-9+/]{24,}")
_CASE_CHANGE = re.compile(r"[a-z0-9][A-Z]")  # frequent in a random key, and rare in a path
_PASSWORD_SETTING = re.compile(r"(?i)(password|pwd|secret|token|key)=[^\s;&$]")


def inline_env_files(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Copy the values that `project` takes from private env files to `env`, or to the vault if they may be credentials.

    This covers both `env_file` and the `${NAME}` references that `.env` resolves.
    """
    has_private_dotenv = _is_private(repository, DOTENV_FILE)
    taken, copied = set(secret_names(project)), dict[str, None]()

    def substitute(match: re.Match[str], is_public: bool) -> str:
        if not (match[1] and has_private_dotenv) or match[1] in repository.environment:
            return match[0]
        if (value := repository.lookup(match[1])) is None or (not is_public and _may_be_credential(match[1], value)):
            return match[0]
        if (result := str(try_interpolate(match[0], repository.lookup))) == match[0]:
            return result
        copied[DOTENV_FILE] = None
        return escape_interpolation(result)

    def resolve(value: Any, is_public: bool = False) -> Any:
        if isinstance(value, dict):
            return {key: resolve(item) for key, item in value.items()}
        if isinstance(value, list):
            return [resolve(item) for item in value]
        replace = partial(substitute, is_public=is_public)
        return _REFERENCE.sub(replace, _REFERENCE.sub(replace, value)) if isinstance(value, str) else value

    for draft in project.services:
        private = {}
        if any(_is_private(repository, name) for name in draft.keys.get("env_file", ())):
            copied |= dict.fromkeys(draft.keys.pop("env_file"))
            overridden = {*draft.env, *draft.keys.get("secrets", ())}
            values = {name: text for name, text in draft.env_from_files.items() if name not in overridden}
            private = {name: text for name, text in values.items() if _may_be_credential(name, text)}
            draft.env, draft.env_from_files = values | draft.env, {}
            draft.notes = [note for note in draft.notes if note.key != "env_file" or note.is_required]
        draft.env = resolve(draft.env)
        draft.keys = {key: resolve(value, key == "image") for key, value in draft.keys.items()}  # a tag can be a hash
        for name in dict.fromkeys(_REFERENCE.findall(str(draft.keys))) if has_private_dotenv else ():
            if name and name not in repository.environment and repository.lookup(name):
                app.steps.append(f"Set {name} wherever you deploy: {draft.name} needs it, and a clone lacks {DOTENV_FILE}")
        for name, text in draft.env.items() if has_private_dotenv else ():
            needed = [n for n in _REFERENCE.findall(text) if n and n not in repository.environment]
            if any(map(repository.lookup, needed)) and "${secret:" not in text:
                private[name] = text
        for name in filter(str.isidentifier, private):
            _move_to_vault(project, draft, name, taken)
    if copied:
        project.notes = [note for note in project.notes if not note.key.startswith("env_file") or note.is_required]
        app.notes.append(f"the values of {', '.join(copied)} are now in services.yml or the vault, so change them there")


def _is_private(repository: Repository, name: str) -> bool:
    """Return whether Git lacks an env file, or will ignore it."""
    if repository.files.is_tracked(name):
        return False
    is_dotenv = posixpath.basename(name).startswith(DOTENV_FILE)
    return is_dotenv or name not in repository.files.list_tracked() or is_ignored(repository.directory, name)


def _may_be_credential(name: str, value: str) -> bool:
    if is_secret("", value) or _PASSWORD_SETTING.search(value):
        return True
    if any(len(_CASE_CHANGE.findall(run)) >= 4 for run in _BASE64_RUN.findall(value)):
        return True
    return bool(_TOKEN.search(value) or (_PRIVATE_NAME.search(name) and not _HARMLESS_VALUE.fullmatch(value)))


def _move_to_vault(project: ProjectDraft, draft: ServiceDraft, variable: str, taken: set[str]) -> None:
    text, name = draft.env.pop(variable), variable
    while name in taken and not (name in project.plain_secrets and project.secret_values[name] == text):
        name += "_2"
    taken.add(name)
    project.plain_secrets.add(name)
    project.secret_values[name] = text
    draft.keys.setdefault("secrets", {})[variable] = name
