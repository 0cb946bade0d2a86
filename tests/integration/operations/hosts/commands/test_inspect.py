"""Tests for `host.exec` and `host.shell`, run as subprocesses over real SSH connections."""

from __future__ import annotations

import json
import os
import pwd
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from tests.support.hosts.loopback_sshd import client_key, sshd

pytestmark = pytest.mark.slow
INV = [sys.executable, str(RESOURCES_DIR / "fabfile/__main__.py")]
CURRENT_USER = pwd.getpwuid(os.getuid()).pw_name


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Yield the environment of an operator with two hosts, m1 and worker1."""
    directory: Path = tmp_path_factory.mktemp("operator")
    client_key(directory)
    with sshd() as first, sshd() as second:
        (directory / "known_hosts").write_text(first.known_hosts_line + second.known_hosts_line)
        (directory / "hosts.yml").write_text(f"""
cluster: c
defaults: {{user: root, key: id, known_hosts: known_hosts, ssh_config: none}}
hosts:
  m1: {{ssh: 127.0.0.1, port: {first.port}, roles: [manager]}}
  worker1: {{ssh: 127.0.0.1, port: {second.port}, roles: [worker]}}
""")
        yield {**os.environ, "NEXUS_HOSTS": str(directory / "hosts.yml")}


def inv(env: dict[str, str], *args: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*INV, *args], input=stdin, env=env, cwd=RESOURCES_DIR, text=True, capture_output=True, timeout=60, check=False
    )


def test_exec_prefixes_lines_with_host_and_escapes_control_codes(env: dict[str, str]) -> None:
    result = inv(env, "host.exec", "all", "--user", CURRENT_USER, "--", "printf", "one\n\033[2Jtwo")
    lines = ["m1       \\x1b[2Jtwo", "m1       one", "worker1  \\x1b[2Jtwo", "worker1  one"]
    assert (result.returncode, sorted(result.stdout.splitlines())) == (0, lines)
    assert result.stderr == "exit code 0 on 2 hosts\n"


def test_exec_summary_names_failed_hosts(env: dict[str, str]) -> None:
    """stderr stays separate from stdout. With a single host, the exit code is passed through."""
    script = ["sh", "-c", "echo oops >&2; exit 3"]
    result = inv(env, "host.exec", "all", "--user", CURRENT_USER, "--", *script)
    assert (result.returncode, result.stdout) == (1, "")
    *lines, last = result.stderr.splitlines()
    assert sorted(lines) == ["m1       oops", "worker1  oops"]
    assert last == "failed on 2 of 2 hosts: m1 (exit code 3), worker1 (exit code 3)"
    assert inv(env, "host.exec", "--hosts", "m1", "--user", CURRENT_USER, "--", "sh", "-c", "exit 7").returncode == 7


def test_exec_json_prints_one_record_per_host(env: dict[str, str]) -> None:
    result = inv(
        env, "host.exec", "all", "--json", "--user", CURRENT_USER, "--", "sh", "-c", "echo out; echo err >&2; exit 2"
    )
    records = sorted((json.loads(line) for line in result.stdout.splitlines()), key=lambda record: str(record["host"]))
    assert records == [{"host": host, "code": 2, "stdout": "out\n", "stderr": "err\n"} for host in ("m1", "worker1")]


def test_ctrl_c_stops_remote_processes(env: dict[str, str]) -> None:
    argv = [*INV, "host.exec", "all", "--user", CURRENT_USER, "--", "sh", "-c", "echo $$; exec sleep 60"]
    running = subprocess.Popen(
        argv,
        env=env,
        cwd=RESOURCES_DIR,
        text=True,
        stdout=-1,
        stderr=-1,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    )
    assert running.stdout
    pids = [running.stdout.readline().split()[-1] for _ in range(2)]
    running.send_signal(signal.SIGINT)
    assert running.communicate(timeout=30)[1] == "interrupted; stopped on all hosts\n"
    assert running.returncode == 130
    assert [pid for pid in pids if Path(f"/proc/{pid}").exists()] == []


def test_shell_reads_piped_stdin(env: dict[str, str]) -> None:
    result = inv(env, "host.shell", "m1", "--user", CURRENT_USER, stdin="echo $((6 * 7)); exit 5\n")
    assert (result.returncode, result.stdout.splitlines()[-1]) == (5, "42")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("host.shell all", "error: all: matches 2 hosts, but must match one"),
        ("host.exec all", "error: host.exec: a program is required"),
        ("host.exec", "error: host.exec: HOSTS is required"),
        ("host.restart m1", "error: host.restart: --unit is required"),
        ("host.logs m1 --since soon", "error: --since 'soon': must be a duration, such as 10m or 2h, or a time"),
    ],
)
def test_invalid_arguments_are_rejected_before_connecting(env: dict[str, str], args: str, message: str) -> None:
    result = inv(env, *args.split())
    assert (result.returncode, result.stderr.splitlines()[0]) == (1, message)
