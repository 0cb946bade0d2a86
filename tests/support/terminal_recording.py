"""Run commands in a pseudo-terminal, and render their output as a self-contained SVG for the docs."""

from __future__ import annotations

import fcntl
import io
import os
import pty
import re
import struct
import subprocess
import termios
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from fabfile.session.console.prompts import expected_answer

COLUMNS = 100

# Rich's own template loads fonts from the internet.
_SVG = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}">
<style>
.{unique_id}-matrix {{
  font-family: Menlo, Consolas, "DejaVu Sans Mono", monospace;
  font-size: {char_height}px;
  line-height: {line_height}px;
}}
{styles}
</style>
<defs>{lines}</defs>
{chrome}
<g transform="translate({terminal_x}, {terminal_y})">
{backgrounds}
<g class="{unique_id}-matrix">{matrix}</g>
</g>
</svg>
"""
_CURSOR_UP, _ERASE_LINE = "\x1b[1A", "\x1b[2K"
_CONTROLS = re.compile(r"(\n|\x1b\[1A|\x1b\[2K)")
_ESCAPES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_IGNORED = re.compile(r"\r|\x1b\[\?25[hl]")  # carriage returns, and hiding or showing the cursor


def set_terminal_size(fd: int, columns: int, lines: int) -> None:
    fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("4H", lines, columns, 0, 0))


def run_in_terminal(
    argv: Sequence[str],
    env: Mapping[str, str],
    directory: Path,
    timeout: float,
    *,
    confirm: bool = False,
    columns: int = COLUMNS,
) -> tuple[int, str]:
    """Run a command in a color terminal. Return its exit code and the text left on the screen, with color codes.

    With `confirm`, stdin is the terminal too, and every confirmation prompt is accepted.

    Raises:
        subprocess.TimeoutExpired: The command ran for more than `timeout` seconds.
    """
    reader, writer = pty.openpty()
    set_terminal_size(writer, columns, 50)
    output = bytearray()

    def read() -> None:
        with suppress(OSError):  # Linux reports the end of the output as EIO
            while chunk := os.read(reader, 65536):
                output.extend(chunk)
                if (
                    confirm
                    and (answer := expected_answer(_ESCAPES.sub("", output[-1000:].decode(errors="ignore")))) is not None
                ):
                    os.write(reader, f"{answer}\n".encode())

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        code = subprocess.run(
            argv,
            cwd=directory,
            env={**env, "TERM": "xterm-256color", "COLUMNS": str(columns), "LINES": "50"},
            stdin=writer if confirm else subprocess.DEVNULL,
            stdout=writer,
            stderr=writer,
            timeout=timeout,
            check=False,
        ).returncode
    finally:
        os.close(writer)
        thread.join(10)  # a background process may still have the terminal open
        os.close(reader)
    return code, final_screen(output.decode())


def final_screen(output: str) -> str:
    """Apply the cursor movements that redraw and remove status lines."""
    lines, row = [""], 0
    for token in _CONTROLS.split(_IGNORED.sub("", output)):
        if token == "\n":
            row += 1
            lines += [""] * (row + 1 - len(lines))
        elif token == _CURSOR_UP:
            row -= 1
        elif token == _ERASE_LINE:
            lines[row] = ""
        else:
            lines[row] += token
    return "\n".join(lines).rstrip("\n")


def excerpt(command: str, screen: str, start: str, end: str = "") -> list[Text]:
    """Return a prompt with `command`, then `screen` from the first match of `start` to the last of `end`, marking gaps."""

    def gap(omitted: list[Text]) -> list[Text]:
        return [Text(f"[… {len(omitted)} lines omitted …]", "dim italic")] if len(omitted) > 1 else omitted

    lines = list(Text.from_ansi(screen).split(allow_blank=True))
    first = min(n for n, line in enumerate(lines) if re.search(start, line.plain))
    stop = max(n for n, line in enumerate(lines) if re.search(end, line.plain)) + 1
    prompt = Text.assemble(("$ ", "bold green"), (command, "bold"))
    return [prompt, *gap(lines[:first]), *lines[first:stop], *gap(lines[stop:])]


def render_svg(lines: Sequence[Text]) -> str:
    """Render lines as a terminal window. Long lines wrap."""
    console = Console(file=io.StringIO(), record=True, width=COLUMNS)
    for line in lines:
        console.print(line)
    return console.export_svg(title="", theme=MONOKAI, code_format=_SVG, unique_id="terminal")
