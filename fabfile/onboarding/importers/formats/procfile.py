"""Read a Procfile into draft services."""

from __future__ import annotations

import re

from ....config.yaml.file_reader import FileReader, PathRefusedError
from ....config.yaml.interpolation import VariableLookup
from ....config.yaml.variables import DOTENV_FILE
from ..env_files import import_env_file, read_env_values
from ..model import ProjectDraft, ServiceDraft
from ..values import escape_interpolation, to_argv
from .processes import needs_expansion, set_command, strip_comment

_PROCESS_LINE = re.compile(r"([A-Za-z0-9_-]+):\s*(.+)")
_PORT_VARIABLE = re.compile(r"\$\{?PORT\b")
_DEFAULT_PORT = 5000  # Foreman's and Heroku's first port


def read_procfile(text: str, read: FileReader, lookup: VariableLookup) -> ProjectDraft:
    """Convert each process type to a service. `web` gets a port, and `release` becomes its release command."""
    project, release = ProjectDraft(), ""
    for number, line in enumerate(re.split(r"\r\n?|\n", text), 1):
        match = _PROCESS_LINE.fullmatch(line.strip())
        command = strip_comment(match[2]) if match else ""
        if match is None or not command:
            if line.strip() and not line.strip().startswith("#"):
                project.add_note("lost", f"line {number}", "must have the form NAME: COMMAND", required=True)
            continue
        if match[1] == "release":
            release = command
            continue
        draft = ServiceDraft(re.sub(r"[^a-z0-9-]+", "-", match[1].lower()).strip("-"))
        set_command(draft, command, match[1])
        if match[1] == "web" or _PORT_VARIABLE.search(command):
            draft.listen_port = draft.listen_port or _DEFAULT_PORT
        if match[1] == "web":
            draft.note_decision("domain", "the previous platform assigned one; set domain: NAME to make the service public")
        draft.keys["source"] = "."
        project.services.append(draft)
    if release:
        _set_release_command(project, release)
    _read_dotenv(project, read, lookup)
    if project.services:
        project.add_note(
            "decide",
            "source",
            "this directory is uploaded to the workers as is, read-only; install runtimes such as python or node "
            "on the workers, and packages either there or in this directory",
        )
    return project


def _read_dotenv(project: ProjectDraft, read: FileReader, lookup: VariableLookup) -> None:
    """Import the variables in .env, which Foreman reads. Platforms such as Heroku store them elsewhere."""
    try:
        has_variables = bool(read_env_values(DOTENV_FILE, read, lookup))
    except OSError as error:
        has_variables = isinstance(error, PathRefusedError)  # the import handles or reports it
    if has_variables:
        for draft in project.services:
            import_env_file(draft, DOTENV_FILE, read, lookup)
    else:
        project.add_note(
            "decide",
            "env",
            "copy the variables from the previous platform: passwords under secrets, the rest under env",
        )


def _set_release_command(project: ProjectDraft, line: str) -> None:
    first = next((d for d in project.services if d.name == "web"), project.services[0] if project.services else None)
    if first is not None:
        argv = to_argv(escape_interpolation(line), for_shell=True)
        is_relative = "/" in argv[0] and not argv[0].startswith("/")  # a shell resolves it from the working directory
        needs_shell = is_relative or (needs_expansion(line) and argv[:2] != ["sh", "-c"])
        first.keys["release"] = ["sh", "-c", f"exec {escape_interpolation(line)}"] if needs_shell else argv
    else:
        project.add_note(
            "lost", "release", "not imported; run the command manually before inv service.deploy", required=True
        )
