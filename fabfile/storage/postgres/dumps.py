"""Read a file that pg_dump wrote elsewhere, as input for a restore."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ...common.errors import InputError
from ...common.formatting import quote_value
from ...common.paths import explain_read_error
from ...common.resources import REMOTE_DIR
from ...config.model.postgres import SOURCES

FORMATS_HINT = "use pg_dump --format=custom, or make a plain dump with --no-owner --no-acl"
_CUSTOM_MAGIC = b"PGDMP"
# Since August 2025, psql's \unrestrict follows the comment.
_CLOSING_COMMENT = re.compile(rb"\n-- PostgreSQL database dump complete\s+--\s+(\\unrestrict \w+\s+)?\Z")


@dataclass(frozen=True, slots=True)
class Dump:
    """A dump of one database, of `size` bytes."""

    size: int
    is_custom: bool

    def load_command(self, loader: Sequence[str]) -> tuple[str, ...]:
        """Return the command that reads it from stdin in a database's container, given the `loader` of backups."""
        script = (REMOTE_DIR / SOURCES / "import.sh").read_text()
        return ("bash", "-c", script, "import.sh", "custom" if self.is_custom else "plain", *loader)


def inspect_dump(name: str) -> Dump:
    """Identify a file's format. pg_restore detects truncation, but psql would load any part of a plain dump.

    Raises:
        InputError: The file is unreadable, has another format, or is a truncated plain dump.
    """
    subject = f"FILE {quote_value(name)}"
    if name == "-" or (os.path.exists(name) and not os.path.isfile(name)):
        raise InputError([f"{subject}: must be a regular file"], FORMATS_HINT)
    try:
        with open(name, "rb") as file:
            dump = Dump(is_custom=file.read(len(_CUSTOM_MAGIC)) == _CUSTOM_MAGIC, size=file.seek(0, os.SEEK_END))
            file.seek(max(0, dump.size - 1024))
            is_closed = _CLOSING_COMMENT.search(file.read())
    except OSError as error:
        reason, hint = explain_read_error(Path(name), error)
        raise InputError([f"{subject}: {reason}"], hint) from None
    if not (dump.is_custom or is_closed):
        problem = 'does not end with the comment "PostgreSQL database dump complete"'
        raise InputError([f"{subject}: {problem}, so it is truncated, compressed or not from pg_dump"], FORMATS_HINT)
    return dump
