"""Test stop-instance.sh on real process trees. tests/e2e/rollouts/test_drain.py covers containers."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from fabfile.common.resources import SCRIPTS_DIR

_PRELUDE = """
import os, signal, subprocess, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
def await_signal(name, ready=True):
    if ready:
        print("ready", flush=True)
    sender = signal.sigwaitinfo([signal.SIGTERM]).si_pid
    time.sleep(0.2)
    print(name, "by", "parent" if sender == os.getppid() else "script", flush=True)
"""
_FORKS = "if not (pid := os.fork()): await_signal('worker'); sys.exit()\nawait_signal('master', ready=False)\n"


def stop(program: str, seconds: int = 30) -> tuple[list[str], str]:
    """Stop a program behind `sh -c`. Return its lines of output, and the script's errors."""
    command = f"cd . && {shlex.join([sys.executable, '-c', _PRELUDE + program])}; echo next command"
    with subprocess.Popen(["sh", "-c", command], stdout=subprocess.PIPE, text=True) as main:
        assert main.stdout.readline() == "ready\n"
        argv = ["/bin/sh", SCRIPTS_DIR / "service/stop-instance.sh", "command", str(seconds)]
        result = subprocess.run(argv, env={"MAINPID": str(main.pid)}, capture_output=True, text=True, check=True)
        return main.stdout.read().splitlines(), result.stderr


@pytest.mark.parametrize(
    ("program", "lines"),
    [
        pytest.param("await_signal('app')", ["app by script"], id="behind a shell"),
        pytest.param(_FORKS + "os.kill(pid, 15); os.wait()", ["master by script", "worker by parent"], id="prefork"),
        pytest.param(_FORKS, ["master by script", "worker by script"], id="orphan"),
        pytest.param(
            f"subprocess.run([sys.executable, '-c', {_PRELUDE!r} + 'await_signal(1)'])", ["1 by script"], id="launcher"
        ),
    ],
)
def test_every_process_gets_the_signal(program: str, lines: list[str]) -> None:
    assert stop(program) == (lines, "")


def test_program_with_a_handler_lets_its_child_finish() -> None:
    worker = """
signal.signal(signal.SIGTERM, lambda *_: job.stdin.close())
signal.pthread_sigmask(signal.SIG_SETMASK, [])
job = subprocess.Popen(["sh", "-c", "cat; sleep 0.5"], stdin=subprocess.PIPE)
print("ready", flush=True)
print(job.wait(), flush=True)
"""
    assert stop(worker) == (["0"], "")


def test_process_is_killed_after_the_timeout() -> None:
    _, errors = stop("await_signal('app'); signal.pause()", seconds=1)
    assert "SIGKILL" in errors


# The service suspends the script and exits, and another process gets its PID. $1 is the script.
_REUSE_PID = """
mkfifo ready
sh -c 'trap "read -r pid <script; kill -STOP \\$pid; exit" TERM; echo >ready; while :; do sleep 0.05; done' &
service=$!
read -r _ <ready
MAINPID=$service sh -c 'echo $$ >script; exec sh "$0" command 2' "$1" &
script=$!
wait $service
sleep 0.1
echo $((service - 1)) >/proc/sys/kernel/ns_last_pid
sleep 60 &
[ $! = $service ] || exit 1
kill -CONT $script
wait $script
kill $service
wait $service
echo $?
"""


def test_process_that_reuses_a_pid_is_not_killed(tmp_path: Path) -> None:
    """For a container, the script runs as root."""
    shell = ["unshare", "--pid", "--fork", "--mount-proc", "sh", "-c"]
    if subprocess.run([*shell, "echo 1 >/proc/sys/kernel/ns_last_pid"], capture_output=True, check=False).returncode:
        pytest.skip("needs a PID namespace")
    argv = [*shell, _REUSE_PID, "test", str(SCRIPTS_DIR / "service/stop-instance.sh")]
    assert int(subprocess.run(argv, cwd=tmp_path, capture_output=True, check=True).stdout) == 128 + signal.SIGTERM


def test_run_returns_the_exit_code_of_the_client() -> None:
    argv = ["/bin/sh", SCRIPTS_DIR / "service/stop-instance.sh", "run", "1", "job", "sh", "-c", "exit 3"]
    assert subprocess.run(argv, check=False).returncode == 3


def test_stopped_run_signals_every_process(tmp_path: Path) -> None:
    """A local process tree stands in for the container, and a function for `docker inspect`."""
    script = 'docker() { echo "$(cat pid) "; }\n' + (SCRIPTS_DIR / "service/stop-instance.sh").read_text()
    program = shlex.join([sys.executable, "-c", _PRELUDE + "await_signal('app')"])
    argv = ["sh", "-c", script, "sh", "run", "30", "job", "sh", "-c", f"echo $$ >pid; {program}; echo next command"]
    with subprocess.Popen(argv, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout.readline() == "ready\n"
        run.terminate()
        assert run.stdout.read() == "app by script\n"
    assert run.returncode == 128 + signal.SIGKILL
