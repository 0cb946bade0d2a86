"""The dashboard's command runner, with real processes: prompts, answers and interruption."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from fabfile.common.refusals import Refusal
from fabfile.common.resources import RESOURCES_DIR
from fabfile.observe.dashboard.command_runner import CommandRun, CommandRunner
from fabfile.session.ssh import sudo
from tests.support.platforms import IS_LINUX, TRUE
from tests.support.polling import wait_for
from tests.support.refusals import refused

INV = [sys.executable, "-I", str(RESOURCES_DIR / "fabfile/__main__.py")]
PROMPT_PROGRAM = (
    "import sys; sys.path.insert(0, {root!r}); from fabfile.session.console.output import *; {call}; print('done', 'it')"
)


def wait_for_run(runner: CommandRunner, condition: Callable[[CommandRun], object]) -> CommandRun:
    """Wait until the last run meets the condition. The timeout allows for starting Python on a busy machine."""
    deadline = time.monotonic() + 30
    while not (runner.last and condition(runner.last)):
        assert time.monotonic() < deadline, runner.last
        time.sleep(0.02)
    return runner.last


def prompting_runner(call: str) -> CommandRunner:
    source = PROMPT_PROGRAM.format(root=str(RESOURCES_DIR), call=call)
    return CommandRunner([sys.executable, "-c", source], "inv", (), lambda: None)


def test_command_prompts_and_declining_changes_nothing(tmp_path: Path) -> None:
    (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 127.0.0.1, port: 1, roles: [manager]}}\n")
    runner = CommandRunner(INV, "inv", ["--inventory", str(tmp_path / "hosts.yml")], lambda: None)
    runner.start(["secrets.rotate", "gossip"])
    assert "Rotate the gossip of cluster c on all hosts? [y/N] " in wait_for_run(runner, lambda run: run.question).output
    with refused(Refusal.ALREADY_RUNNING):
        runner.start(["secrets.rotate", "gossip"])
    runner.answer(2, "n")  # from a page that shows another run
    assert wait_for_run(runner, lambda run: run.question).number == 1
    runner.answer(1, "n")
    finished = wait_for_run(runner, lambda run: run.code is not None)
    assert (finished.command, finished.code, finished.question) == ("inv secrets.rotate gossip", 1, None)
    assert "not confirmed; nothing was changed" in finished.output


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("call", "question", "answer", "code"),
    [
        ("confirm('Do it?', False)", "y", "y", 0),
        ("confirm_by_name('Lose it?', 'prod', False)", "prod", "prod", 0),
        ("confirm_by_name('Lose it?', 'prod', False)", "prod", "y", 1),
        ("confirm('Do it?', False)", "y", "", 1),
        ("confirm('Do it?', False)", "y", "n\ny", 1),
    ],
)
def test_only_the_first_line_of_an_answer_reaches_the_prompt(call: str, question: str, answer: str, code: int) -> None:
    runner = prompting_runner(call)
    runner.start([])
    assert wait_for_run(runner, lambda run: run.question).question == question
    runner.answer(1, answer)
    finished = wait_for_run(runner, lambda run: run.code is not None)
    assert (finished.code, "done it" in finished.output) == (code, not code)
    runner.answer(1, "y")  # the command has exited
    assert runner.last == finished


def test_shutdown_interrupts_the_command_like_ctrl_c() -> None:
    """The command can then clean up."""
    script = "try:\n import time; print('ready', flush=True); time.sleep(60)\nexcept KeyboardInterrupt: print('cleaned up')"
    runner = CommandRunner([sys.executable, "-c", script], "inv", (), lambda: None)
    runner.start([])
    wait_for_run(runner, lambda run: "ready" in run.output)
    runner.shut_down()
    assert "cleaned up" in wait_for_run(runner, lambda run: run.code is not None).output


def open_files() -> set[str]:
    """List this process's open pipes and memory files, but not the sockets that threads of earlier tests may open."""
    targets = set()
    for descriptor in os.listdir("/proc/self/fd") if IS_LINUX else ():  # macOS does not name them
        with suppress(FileNotFoundError):
            targets.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return {target for target in targets if target.startswith(("pipe:", "/memfd:"))}


def test_sudo_password_is_passed_to_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """The command has no terminal to prompt on. The password is in no argument or environment variable."""
    monkeypatch.setattr(sudo, "_typed_password", ["s3cret"])
    script = "import sys; sys.path.insert(0, sys.argv[1]); from fabfile.session.ssh import sudo; "
    script += "print(list(sudo.as_root([], [])[1])[0])"
    before = open_files()
    runner = CommandRunner([sys.executable, "-c", script, str(RESOURCES_DIR)], "inv", (), lambda: None)
    runner.start([])
    assert "s3cret" in wait_for_run(runner, lambda run: run.code is not None).output
    wait_for(lambda: open_files() <= before)


def test_command_that_fails_to_start_does_not_block_the_next(tmp_path: Path) -> None:
    """The toolkit may be upgraded while a dashboard stays open for days."""
    program = tmp_path / "python"
    runner = CommandRunner([str(program)], "inv", (), lambda: None)
    failed = runner.start(["status"])
    assert (failed.code, failed.output) == (126, "inv status cannot be started: No such file or directory\n")
    program.symlink_to(TRUE)
    runner.start(["status"])
    assert wait_for_run(runner, lambda run: run.code is not None).code == 0
