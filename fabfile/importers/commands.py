"""The `service.import` command."""

from __future__ import annotations

from invoke.context import Context

from ..common.errors import RefusedError
from ..common.paths import validate_output_path
from ..common.refusals import Refusal
from ..console.command import command
from ..console.output import print_message
from .files import import_files
from .views import print_import_notes


@command(
    name="import",
    positional=["file"],
    help={
        "file": "a Compose file, a Kamal deploy.yml or a Procfile",
        "output": "file to write (default: stdout)",
        "yes": "overwrite the output file if it exists",
    },
)
def import_(c: Context, file: str, output: str = "", yes: bool = False, debug: bool = False) -> None:
    """Convert another tool's file to services.yml, and report what needs a decision or is not supported."""
    path = validate_output_path("--output", output) if output else None
    if path and path.exists() and not yes:
        raise RefusedError(
            Refusal.FILE_EXISTS, f"{output} already exists", "choose another file, or add --yes to overwrite it"
        )
    result = import_files(file)
    if path is None:
        print(result.text, end="")
    else:
        path.write_text(result.text, encoding="utf-8")
    print_import_notes(result)
    if path:
        print_message(f"{output}: written. Run inv plan to validate it and preview the changes")
