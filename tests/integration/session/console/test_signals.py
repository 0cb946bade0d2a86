"""Signal handling: an interrupted command cleans up.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR

HOSTS = "cluster: c\nhosts:\n  m1: {ssh: 127.0.0.1, port: 1, roles: [manager, worker]}\n"


@pytest.fixture
def port() -> Iterator[int]:
    """An SSH port that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0), backlog=50) as listener:
        yield listener.getsockname()[1]


def start_add_worker(
    directory: Path, port: int, program: Sequence[str] = ("-m", "fabfile.cli.start")
) -> subprocess.Popen[bytes]:
    """Start `add-worker` in a new project, and return its process once it has changed hosts.yml."""
    env = {k: v for k, v in os.environ.items() if not k.startswith("NEXUS_")}
    env |= {"PYTHONPATH": str(RESOURCES_DIR), "HOME": str(directory)}
    (directory / "hosts.yml").write_text(HOSTS)
    argv = [sys.executable, *program, "add-worker", "localhost", "--port", str(port)]
    process = subprocess.Popen(argv, cwd=directory, env=env, stderr=subprocess.PIPE)
    deadline = time.monotonic() + 60
    while (directory / "hosts.yml").read_text() == HOSTS:
        assert process.poll() is None
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return process


def alternative_status(number: signal.Signals) -> int:
    """Return the alternative exit status: after Ctrl-C during an import, Python may re-raise a signal that was handled."""
    return -number if number is signal.SIGINT else 128 + number


@pytest.mark.slow_variants
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_signal_restores_the_edited_file(tmp_path: Path, port: int, number: signal.Signals) -> None:
    process = start_add_worker(tmp_path, port)
    process.send_signal(number)
    stderr = process.communicate(timeout=60)[1].decode()
    assert (tmp_path / "hosts.yml").read_text() == HOSTS
    assert process.returncode in (128 + number, alternative_status(number))
    assert "hosts.yml was restored\n" in stderr
    assert "Traceback" not in stderr


def test_file_is_restored_when_stderr_is_closed(tmp_path: Path, port: int) -> None:
    process = start_add_worker(tmp_path, port)
    assert process.stderr
    process.stderr.close()
    process.send_signal(signal.SIGHUP)
    process.send_signal(signal.SIGHUP)  # on a busy machine it arrives after the cleanup, and has its default effect
    assert process.wait(60) in (128 + signal.SIGHUP, 128 + signal.SIGPIPE, -signal.SIGHUP)
    assert (tmp_path / "hosts.yml").read_text() == HOSTS


@pytest.mark.parametrize("module", ["invoke", "fabfile.session.console"])
def test_ctrl_c_during_imports_exits_without_a_message(module: str) -> None:
    press = f"lambda event, args: event == 'import' and args[0].startswith({module!r}) and signal.raise_signal(2)"
    code = f"import runpy, signal, sys; sys.addaudithook({press}); runpy.run_module('fabfile', run_name='__main__')"
    result = subprocess.run([sys.executable, "-c", code], cwd=RESOURCES_DIR, capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (-signal.SIGINT, b"")


# Runs the command line with a frozen Ctrl-C clock, and sends SIGINT twice on entry to a function of file_edits.
PRESS_AGAIN = """
import signal, sys, types
from fabfile.cli import start
from fabfile.session.console import signals
from fabfile.deploy import file_edits

step = sys.argv.pop(1)
original = getattr(file_edits, step)

def press_again(*arguments):
    print("pressed again", file=sys.stderr)
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)
    return original(*arguments)

setattr(file_edits, step, press_again)
signals.time = types.SimpleNamespace(monotonic=lambda: 0.0, sleep=signals.time.sleep)
start.main()
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "step", ["_revert", "undo_edit", "print_message"], ids=["before-undo", "during-undo", "before-report"]
)
def test_repeated_ctrl_c_does_not_interrupt_the_cleanup(tmp_path: Path, port: int, step: str) -> None:
    process = start_add_worker(tmp_path, port, program=("-c", PRESS_AGAIN, step))
    process.send_signal(signal.SIGINT)
    stderr = process.communicate(timeout=60)[1].decode()
    assert "pressed again" in stderr
    assert (tmp_path / "hosts.yml").read_text() == HOSTS
    assert process.returncode in (130, -signal.SIGINT)
    assert "hosts.yml was restored" in stderr
    assert "Traceback" not in stderr


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize(
    "source",
    [
        "reference = weakref.ref(set(), interrupt)",
        "class Field: __set_name__ = interrupt\nclass Model: field = Field()",
        "class Resource:\n  def __del__(self): interrupt()\nuse = Resource",
    ],
    ids=["import-callback", "class-definition", "finalizer"],
)
def test_signal_is_not_lost_where_python_discards_exceptions(
    source: str, number: signal.Signals, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prelude = f"import signal, weakref\nuse = object\ndef interrupt(*_): signal.raise_signal({number.value})\n"
    (tmp_path / "interrupted.py").write_text(prelude + source)
    program = (
        "import signal, time\n"
        "from fabfile.session.console.signals import raise_on_ctrl_c, raise_on_termination\n"
        "signal.signal(signal.SIGINT, signal.SIG_DFL)\n"
        "try:\n"
        "    with raise_on_ctrl_c(), raise_on_termination():\n"
        "        import interrupted; interrupted.use(); time.sleep(20)\n"
        "except KeyboardInterrupt:\n"
        "    print('stopped')"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    result = subprocess.run([sys.executable, "-c", program], cwd=RESOURCES_DIR, capture_output=True, check=False)
    assert (result.stdout, result.stderr) == (b"stopped\n", b"")
