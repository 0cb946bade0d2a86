"""Start the programs that serve a call once the gate has checked it."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from importlib import import_module
from typing import Any, NoReturn

from ..protocol.call_rows import Call


def agents_command(*arguments: str) -> list[str]:
    """Return the command line of a subcommand of the installed agents."""
    return [sys.executable, "-I", "-S", "-X", "utf8", sys.argv[0], *arguments]


def become(argv: list[str]) -> NoReturn:
    """Replace this process with a program, which gets the call's streams."""
    os.execvp(argv[0], argv)  # noqa: S606


def run_script(name: str, *arguments: str, stdout: int | None = None) -> subprocess.CompletedProcess[bytes]:
    """Run a shell script from the zipapp. A key never supplies one."""
    with zipfile.ZipFile(sys.argv[0]) as zipapp:
        script = zipapp.read(f"{name}.sh")
    return subprocess.run(["sh", "-s", "--", "", *arguments], input=script, stdout=stdout, check=False)


def call_sent_handler(row: Call[Any, Any], **arguments: object) -> object:
    """Call the zipapp's copy of a handler that an operator sends with each call, and return its result."""
    return getattr(import_module(row.module), row.function)(**arguments)
