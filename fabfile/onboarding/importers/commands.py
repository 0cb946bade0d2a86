"""The `service.import` command."""

from __future__ import annotations

import re
from pathlib import Path

from invoke.context import Context

from nexus_agents.protocol.applications import DEFAULT_APP

from ...common.errors import RefusedError
from ...common.paths import validate_output_path
from ...common.refusals import Refusal
from ...common.text import decode_text
from ...config.services.parser import parse_application
from ...session.console.command import command
from ...session.console.output import print_message
from .files import import_files
from .views import print_import_notes
from .writer import render_application_keys


@command(
    name="import",
    positional=["file"],
    help={
        "file": "a Compose file, a Kamal deploy.yml or a Procfile",
        "output": "file to write (default: stdout)",
        "yes": "overwrite the output file if it exists, except for its app and cluster",
    },
)
def import_(c: Context, file: str, output: str = "", yes: bool = False, debug: bool = False) -> None:
    """Convert another tool's file to services.yml, and report what needs a decision or is not supported."""
    path = validate_output_path("--output", output) if output else None
    if path and path.exists() and not yes:
        raise RefusedError(
            Refusal.FILE_EXISTS, f"{output} already exists", "choose another file, or add --yes to overwrite it"
        )
    application_keys = _read_application_keys(path) if path and path.is_file() else ""
    result = import_files(file)
    if path is None:
        print(result.text, end="")
    else:
        path.write_text(application_keys + result.text, encoding="utf-8")
    print_import_notes(result)
    if path:
        print_message(f"{output}: written. Run inv plan to validate it and preview the changes")


def _read_application_keys(path: Path) -> str:
    """Return `app` and `cluster` of a file that will be overwritten. Without them, it would describe another application."""
    text = decode_text(path.read_bytes(), path.name)
    if not re.search(r"""(?m)(^|["'{] *)app["']? *:""", text):
        return ""
    application = parse_application(text, path)
    return "" if application.name == DEFAULT_APP else render_application_keys(application.name, application.cluster) + "\n"
