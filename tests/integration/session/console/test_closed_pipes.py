"""Output to a closed pipe, as in `inv ... | head`, or to a full disk."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from fabfile.common.resources import RESOURCES_DIR

INV = [sys.executable, str(RESOURCES_DIR / "fabfile/__main__.py")]
# A command that can print more than a pipe buffer holds, and exits like a plan with changes.
PLAN_PROGRAM = f"""
import sys
sys.path.insert(0, {str(RESOURCES_DIR)!r})
from invoke.collection import Collection
from invoke.exceptions import Exit
from fabfile.cli import program
from fabfile.session.console.command import command
@command()
def plan(c, words=3):
    print("word " * words)
    raise Exit(code=2)
program.namespace = lambda *_: Collection(plan)
sys.argv[0] = "inv"
program.main("inv")
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize("buffered", [True, False])
@pytest.mark.parametrize("args", [("--list",), ("--help", "deploy"), ("chaos.list",), ("chaos.list", "--json")])
def test_closed_pipe_exits_with_141_and_no_message(args: tuple[str, ...], buffered: bool) -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    env = {**os.environ, "PYTHONUNBUFFERED": "" if buffered else "1"}
    result = subprocess.run(
        [*INV, *args],
        stdout=write_end,
        stderr=subprocess.PIPE,
        env=env,
        check=False,
        timeout=60,
    )
    os.close(write_end)
    assert result.stderr == b""
    assert result.returncode == 141


@pytest.mark.slow_variants
@pytest.mark.parametrize("channels", ["stdout", "both"])
@pytest.mark.parametrize("word_count", ["3", "300000"])
def test_closed_pipe_overrides_the_exit_code_of_a_command(word_count: str, channels: str) -> None:
    """As in `inv plan | head` and `inv plan 2>&1 | head`."""
    read_end, write_end = os.pipe()
    os.close(read_end)
    result = subprocess.run(
        [sys.executable, "-c", PLAN_PROGRAM, "plan", "--words", word_count],
        stdout=write_end,
        stderr=subprocess.PIPE if channels == "stdout" else write_end,
        check=False,
        timeout=60,
    )
    os.close(write_end)
    assert (result.returncode, result.stderr or b"") == (141, b"")
    with_reader = subprocess.run([sys.executable, "-c", PLAN_PROGRAM, "plan"], capture_output=True, check=False, timeout=60)
    assert (with_reader.returncode, with_reader.stdout, with_reader.stderr) == (2, b"word word word \n", b"")


@pytest.mark.slow_variants
@pytest.mark.parametrize("unbuffered", ["1", ""])
@pytest.mark.parametrize("args", [("chaos.list", "--json"), ("service.keys",)])
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="requires /dev/full")
def test_full_disk_is_reported_once(args: tuple[str, ...], unbuffered: str) -> None:
    """With buffering, Python may only notice at the final flush."""
    with open("/dev/full", "wb") as full:
        result = subprocess.run(
            [*INV, *args],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
            check=False,
            timeout=60,
        )
    assert result.returncode == 1
    assert result.stderr.startswith("error: system error: no space left on device\nhint: ")
    assert result.stderr.count("\n") == 2


def test_piped_plan_is_printed_before_the_prompt() -> None:
    """As in `inv deploy 2>&1 | tee log`: the plan goes to stdout, the prompt to stderr."""
    script = PLAN_PROGRAM.replace("raise Exit(code=2)", "program.output.print_message('Apply?')")
    argv = [sys.executable, "-I", "-c", script, "plan"]
    assert subprocess.check_output(argv, stderr=subprocess.STDOUT, text=True, timeout=60) == "word word word \nApply?\n"
