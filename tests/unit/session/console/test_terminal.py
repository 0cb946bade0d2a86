"""Terminal output: control characters from any source are escaped, and the toolkit's own colours are kept."""

from __future__ import annotations

import ast
import json
import re
import sys

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import ApplyError
from fabfile.common.formatting import sanitize, sanitize_line
from fabfile.common.resources import RESOURCES_DIR
from fabfile.session.console.command import command
from fabfile.session.console.output import print_json, print_message, print_table
from fabfile.session.console.terminal import SanitizingStream, create_console, sanitized_output

# A window title, a colour, DEL, an 8-bit CSI, a right-to-left override, a zero-width space and a lone surrogate.
HOSTILE = "a\x1b]0;title\x07b\x1b[31mc\x7fd\x9b2Je\u202ef\u200bg\ud800h\ri\x00"
ESCAPED = r"a\x1b]0;title\x07b\x1b[31mc\x7fd\x9b2Je\u202ef\u200bg\ud800h\x0di\x00"
CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u200b\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def test_control_and_invisible_characters_are_escaped() -> None:
    """Newlines, tabs and non-ASCII letters are kept."""
    assert sanitize(HOSTILE) == ESCAPED
    assert sanitize("Grüße, 世界\n\t✓ →\u00a0e\u0301") == "Grüße, 世界\n\t✓ →\u00a0e\u0301"
    assert sanitize_line("a\nb\tc\x1b") == r"a b c\x1b"
    for code in [*range(0x300), *range(0x2000, 0x2100), *range(0xD700, 0xE010), *range(0xFE00, 0x10010), 0xE0041]:
        assert not CONTROL_CHARACTER.search(sanitize(chr(code)))


@command()
def emit(c: Context, mode: str = "", yes: bool = False, json: bool = False, debug: bool = False) -> None:
    """Print untrusted text through every output function."""
    if mode == "error":
        raise ApplyError("m1", HOSTILE, HOSTILE, f"{HOSTILE}\n{HOSTILE}")
    if mode == "oserror":
        raise OSError(2, HOSTILE, f"/{HOSTILE}")
    if mode == "bug":
        raise RuntimeError(HOSTILE)
    print(HOSTILE)
    print(HOSTILE, file=sys.stderr, flush=True)
    sys.stdout.writelines([HOSTILE, HOSTILE])
    print_message(HOSTILE)
    print_table([HOSTILE, "b"], [[HOSTILE, HOSTILE]])
    create_console(stderr=True).print(HOSTILE, markup=False)
    print_json({HOSTILE: HOSTILE})


@pytest.mark.parametrize("columns", [20, 62, 80, 120])
def test_table_does_not_split_words(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, columns: int
) -> None:
    """Names and addresses get copied. A table exceeds the terminal only if its words alone do."""
    monkeypatch.setenv("COLUMNS", str(columns))
    row = ["data.moved-20261225T232048Z", "198.18.7.11", "2026-12-25 23:20", "copy of data from before it was moved", "0123"]
    print_table(["volume", "address", "changed", "state", "size"], [row])
    output = capsys.readouterr().out
    assert set(" ".join(row).split()) <= set(output.split())
    assert max(map(len, output.splitlines())) <= max(columns, 62)


@pytest.mark.parametrize("mode", ["", "error", "oserror"])
@pytest.mark.parametrize("as_json", [False, True])
def test_every_output_function_escapes_control_characters(
    capsys: pytest.CaptureFixture[str], mode: str, as_json: bool
) -> None:
    try:
        emit(Context(), mode=mode, json=as_json)
    except Exit:
        assert mode
    captured = capsys.readouterr()
    assert not CONTROL_CHARACTER.search(captured.out + captured.err)
    assert r"\x1b" in captured.err
    if mode and as_json:
        error = json.loads(captured.out)
        assert set(error) == {"error", "hint"}
        assert "\x1b" in error["error"] or r"\u001b" in error["error"]  # a path is quoted already
    else:
        assert bool(captured.out) == (not mode)


def test_nested_sanitizing_wraps_a_stream_once_and_restores_it(capsys: pytest.CaptureFixture[str]) -> None:
    before = sys.stdout
    with sanitized_output(), sanitized_output():
        assert isinstance(sys.stdout, SanitizingStream)
        assert sys.stdout.rich_proxied_file is before
        assert not sys.stdout.isatty()
    assert sys.stdout is before


def test_only_sanitizing_modules_create_a_console() -> None:
    """A rich Console bypasses the sanitizing streams. terminal.py escapes what it renders, and live.py what it is given."""
    creators = {
        str(path.relative_to(RESOURCES_DIR))
        for path in (RESOURCES_DIR / "fabfile").rglob("*.py")
        if "Console" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("Console")
    }
    assert creators == {"fabfile/session/console/terminal.py", "fabfile/chaos/report/live.py"}
