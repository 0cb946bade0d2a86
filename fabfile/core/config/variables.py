"""The variables that services.yml may refer to: the operator's environment, then `.env` beside it, then the checkout."""

from __future__ import annotations

from collections.abc import Mapping

from . import git_commit
from .beside import Reader, read_error
from .env_files import EnvFault, Variable, parse
from .filled_in import Look

FILE = ".env"
_ABSENT = "is not there; a file's path begins at this file's folder"


def opened(name: str, read: Reader, look: Look) -> tuple[Mapping[str, Variable], str]:
    """The variables of a file, and what is wrong with it, in words that follow its name; empty when it is well."""
    try:
        return parse(read(name), look), ""
    except FileNotFoundError:
        return {}, _ABSENT
    except OSError as error:
        return {}, read_error(error)
    except EnvFault as error:
        return {}, str(error)


class Variables:
    """Called with a name, it returns the value, or None. `.env` is read when the environment does not have a name.

    fault: what is wrong with `.env`, for when a variable was not found; empty when it is well, or not there
    """

    def __init__(self, environment: Mapping[str, str], read: Reader) -> None:
        self.environment = environment
        self.fault = ""
        self._read = read
        self._file: Mapping[str, Variable] | None = None

    def __call__(self, name: str) -> str | None:
        if name in self.environment:
            return self.environment[name]
        if self._file is None:
            self._file, wrong = opened(FILE, self._read, self.environment.get)
            self.fault = f"{FILE} beside this file: {wrong}" if wrong not in ("", _ABSENT) else ""
        if name in self._file:
            return self._file[name].value
        return git_commit.commit(self._read) if name == git_commit.NAME else None
