"""Terminal output: control characters from any source are escaped, and the toolkit's own colours are kept.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys

import pytest

from fabfile.common.resources import RESOURCES_DIR
from tests.unit.session.console.test_terminal import CONTROL_CHARACTER, HOSTILE

PROGRAM = f"""
import sys
sys.path.insert(0, {str(RESOURCES_DIR)!r})
from tests.unit.session.console.test_terminal import emit
from fabfile.cli import program
from invoke.collection import Collection
program.namespace = lambda *_: Collection(emit)
sys.argv = ["inv", *sys.argv[1:]]
program.main("inv")
"""


def run(*args: str, **options: object) -> subprocess.CompletedProcess[str]:
    env = {**os.environ, "COLUMNS": "100"}
    argv = [sys.executable, "-c", PROGRAM, *args]
    return subprocess.run(argv, env=env, capture_output=True, text=True, check=False, timeout=60, **options)  # type: ignore


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "args", [("emit",), ("emit", "--mode", "error", "--debug"), ("emit", "--mode", "bug"), (HOSTILE[:-10],)]
)
def test_tracebacks_and_usage_errors_are_escaped(args: tuple[str, ...]) -> None:
    result = run(*args)
    assert not CONTROL_CHARACTER.search(result.stdout + result.stderr)
    assert r"\x1b" in result.stderr or r"\u001b" in result.stderr
    assert ("Traceback" in result.stderr) == (len(args) == 4 or "bug" in args)


def test_own_colours_are_kept_and_untrusted_colours_are_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    master, slave = pty.openpty()
    env = {**os.environ, "TERM": "xterm", "COLUMNS": "200"}
    argv = [sys.executable, "-c", PROGRAM, "emit"]
    result = subprocess.run(argv, stdout=slave, stderr=subprocess.DEVNULL, env=env, check=False, timeout=60)
    os.close(slave)
    text = b"".join(iter(lambda: _read(master), b"")).decode().replace("\r\n", "\n")
    assert result.returncode == 0
    assert set(re.findall(r"\x1b\[[0-9;]*m", text)) >= {"\x1b[1m", "\x1b[0m"}
    assert "\x1b[31m" not in text
    assert not CONTROL_CHARACTER.search(re.sub(r"\x1b\[[0-9;]*m", "", text))


def _read(fd: int) -> bytes:
    try:
        return os.read(fd, 65536)
    except OSError:
        return b""


def test_ascii_only_terminal_does_not_cause_an_error() -> None:
    """A character that cannot be encoded, such as an arrow, is printed as an escape sequence."""
    env = {**os.environ, "PYTHONIOENCODING": "ascii:strict"}
    argv = [sys.executable, str(RESOURCES_DIR / "fabfile/__main__.py"), "service.keys"]
    result = subprocess.run(argv, env=env, capture_output=True, check=False, timeout=60)
    assert (result.returncode, result.stderr) == (0, b"")
