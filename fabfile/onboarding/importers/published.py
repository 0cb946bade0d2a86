"""Find the secrets whose values are published: in a file that Git has, or in a sample file.

Everyone who can read the repository knows such a value, so it must not be used in production.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from urllib.parse import quote, unquote

from ...config.yaml.interpolation import VariableLookup
from ...config.yaml.variables import DOTENV_FILE, DotenvError, VariableResolver, load_env_file
from .model import ProjectDraft, ProjectFiles
from .values import single_variable_name, try_interpolate

_MIN_SEARCH_LENGTH = len("password")  # a shorter value could occur in any file by chance
_URL_PASSWORD = re.compile(r"://[^\s:/@]*:([^\s@]+)@")
_PEM_LABEL = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----")
_PUBLIC_NAME = re.compile(r"(?!.*(PASS|SECRET))(.*_)?(PUBLIC|PUBLISHABLE|SITE_?KEY|CLIENT_ID)(_.*)?", re.IGNORECASE)


def is_public(name: str, value: str) -> bool:
    """Return whether a value only looks like a secret, such as a certificate or a publishable key."""
    if labels := _PEM_LABEL.findall(value):
        return all(label.endswith(("CERTIFICATE", "PUBLIC KEY")) for label in labels)
    return bool(value and _PUBLIC_NAME.fullmatch(name)) and not _URL_PASSWORD.search(value)


class PublishedValues:
    """A search for the values of one project's secrets.

    A search of the repository alone would miss short values, and those that a file spells with escapes. So the files from
    which a value was read are checked too.
    """

    def __init__(self, project: ProjectDraft, project_files: ProjectFiles, lookup: VariableLookup) -> None:
        self._project, self._files, self._lookup = project, project_files, lookup
        self._dotenv = VariableResolver({}, project_files.read)

    def find(self, name: str, text: str) -> str:
        """Return a file that publishes a variable's value, or an empty string. `text` has the syntax of services.yml."""
        value = str(try_interpolate(text, self._lookup))
        if not value or (value == text and single_variable_name(text)):
            return ""
        origins = (file for file in self._origins(text, value) if self._files.is_in_git(file, value))
        return self._search(single_variable_name(text) or name, value) or next(origins, "")

    def find_file(self, name: str, path: str, value: str) -> str:
        """Like `find`, for a secret that was read from the file `path`."""
        return path if self._files.is_in_git(path, value) else self._search(name, value)

    def _search(self, name: str, value: str) -> str:
        lines: list[str] = []
        for secret in (value, *_URL_PASSWORD.findall(value)):
            line = max(re.split(r"[\n$]", secret), key=len)  # Compose doubles each $
            if len(line) >= _MIN_SEARCH_LENGTH:
                lines += (line, quote(line, safe=""))
            elif line == secret:
                lines += (f"{name}{sign}{mark}{line}{mark}" for sign in ("=", ": ", ":-") for mark in ("", "'", '"'))
                lines.append(f":{line}@")
        return self._files.find_published(lines) if lines else ""

    def _origins(self, text: str, value: str) -> Iterator[str]:
        """Yield the files from which the value may have been read."""
        in_env_files = [file for file, values in self._env_files.items() if value in values]
        yield from in_env_files
        variable = single_variable_name(text)
        if variable and self._lookup(variable):  # the input has only its name
            if DOTENV_FILE not in in_env_files and self._has_dotenv_value(variable, value):
                yield DOTENV_FILE
            return
        spelled = [file for file, content in self._inputs.items() if value in content]
        yield from spelled or (() if in_env_files else self._inputs)

    def _has_dotenv_value(self, variable: str, value: str) -> bool:
        """Return whether `.env` sets the value. Unlike `_env_files`, this works if another line is invalid or a key."""
        with suppress(DotenvError):
            return self._dotenv(variable) == value
        return False

    @cached_property
    def _env_files(self) -> dict[str, set[str]]:
        """The values in each env file, and the passwords in its URLs."""
        names = (DOTENV_FILE, *(name for draft in self._project.services for name in draft.env_files))
        files = {}
        for name in dict.fromkeys(names):
            values = {variable.value or "" for variable in load_env_file(name, self._files.read, self._lookup)[0].values()}
            files[name] = values | {unquote(password) for value in values for password in _URL_PASSWORD.findall(value)}
        return files

    @cached_property
    def _inputs(self) -> dict[str, str]:
        texts = {}
        for name in self._project.input_files:
            with suppress(OSError):
                texts[name] = self._files.text_of(name)
        return texts
