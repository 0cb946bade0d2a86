"""The `inv logs` command, against two SSH servers with a fake journalctl."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from tests.support.hosts.loopback_sshd import client_key, sshd

INV = [sys.executable, str(RESOURCES_DIR / "fabfile/__main__.py")]
ENTRIES = {
    "m1": [(1, "consul.service", "6", "New leader elected"), (3, "consul.service", "3", "\x1b[2Jagent.rpc: failed")],
    "w1": [(2, "nexus-svc-web.service", "4", "Traceback\n  line 2")],
}


def fake_journalctl(workdir: Path, host: str) -> tuple[str, ...]:
    """Return a login shell with a fake journalctl first in PATH. The fake records its arguments."""
    names = ("__REALTIME_TIMESTAMP", "_SYSTEMD_UNIT", "PRIORITY", "MESSAGE")
    entries = [(str(1_700_000_000_000_000 + at), *rest) for at, *rest in ENTRIES[host]]
    lines = [json.dumps(dict(zip(names, entry, strict=True))) for entry in entries]
    host_dir = workdir / host
    host_dir.mkdir()
    (host_dir / "lines").write_text("\n".join(lines) + "\n")
    filters = 'case "$*" in *absent*) exit ;; *svc-web*) ;; *svc-*) exit ;; esac'
    (host_dir / "journalctl").write_text(f'#!/bin/sh\necho "$*" >>{host_dir}/calls\n{filters}\ncat {host_dir}/lines\n')
    (host_dir / "journalctl").chmod(0o755)
    return ("env", f"PATH={host_dir}:{os.environ['PATH']}", "sh", "-c")


@pytest.fixture(scope="module")
def workdir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    workdir: Path = tmp_path_factory.mktemp("operator")
    client_key(workdir)
    with sshd() as first, sshd() as second:
        first.shell, second.shell = fake_journalctl(workdir, "m1"), fake_journalctl(workdir, "w1")
        (workdir / "known_hosts").write_text(first.known_hosts_line + second.known_hosts_line)
        (workdir / "hosts.yml").write_text(f"""
cluster: c
defaults: {{user: root, key: id, known_hosts: known_hosts, ssh_config: none}}
hosts:
  m1: {{ssh: 127.0.0.1, port: {first.port}, roles: [manager]}}
  w1: {{ssh: 127.0.0.1, port: {second.port}, roles: [worker]}}
""")
        yield workdir


def inv(workdir: Path, *args: str) -> subprocess.CompletedProcess[str]:
    env = {**os.environ, "NEXUS_HOSTS": str(workdir / "hosts.yml"), "TZ": "UTC"}
    return subprocess.run([*INV, *args], env=env, cwd=RESOURCES_DIR, text=True, capture_output=True, timeout=60, check=False)


def test_logs_of_all_hosts_are_merged_by_time_and_escaped(workdir: Path) -> None:
    result = inv(workdir, "logs")
    assert (result.returncode, result.stderr) == (0, "")
    timestamp = "2023-11-14 22:13:20.000"
    assert result.stdout.splitlines() == [
        f"{timestamp}  m1  consul  New leader elected",
        f"{timestamp}  w1  web     Traceback",
        f"{timestamp}  w1  web       line 2",
        f"{timestamp}  m1  consul  \\x1b[2Jagent.rpc: failed",
    ]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("alias", "full"),
    [("service.logs web", "logs --service web --hosts workers"), ("host.logs w1 --json", "logs --hosts w1 --json")],
)
def test_alias_has_the_same_query_and_output_as_logs(workdir: Path, alias: str, full: str) -> None:
    first, second = (inv(workdir, *line.split(), "--since", "5m", "--grep", "x", "--lines", "7") for line in (alias, full))
    assert (first.returncode, first.stdout) == (0, second.stdout)
    *_, first_call, second_call = (workdir / "w1/calls").read_text().splitlines()
    assert first_call == second_call


def test_filters_are_passed_to_journalctl(workdir: Path) -> None:
    result = inv(
        workdir, "logs", "--service", "web", "--hosts", "workers", "--priority", "warning", "--until", "5m", "--json"
    )
    assert json.loads(result.stdout) == {
        "at": "2023-11-14T22:13:20.000002+00:00",
        "host": "w1",
        "app": None,
        "unit": "nexus-svc-web",
        "message": "Traceback\n  line 2",
        "priority": "warning",
    }
    calls = (workdir / "w1/calls").read_text().splitlines()[-2:]
    by_text, by_priority = sorted(calls, key=lambda call: "--priority=warning" in call)
    assert {"--unit=nexus-svc-web.service", "--priority=warning", "--until=-300s", "--lines=100"} <= set(by_priority.split())
    assert ("WARNING" in by_text, "--priority" in by_text) == (True, False)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("args", "error"),
    [
        (["--priority", "bad"], "--priority bad: must be one of emerg, alert, crit, err, warning"),
        (["--follow", "--until", "5m"], "--until: cannot be combined with --follow"),
        (["--until", "soon"], "--until 'soon': must be a duration"),
        (["--service", "web;id"], '--service "web;id": is not a valid service name'),
        (["--unit", "consul,,caddy"], '--unit "consul,,caddy": an item is empty'),
        (["--hosts", "w9"], "--hosts: w9 matches no host"),
    ],
)
def test_invalid_option_is_rejected_before_running_journalctl(workdir: Path, args: list[str], error: str) -> None:
    calls = workdir / "w1/calls"
    before = calls.read_text() if calls.exists() else ""
    result = inv(workdir, "logs", *args)
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith(f"error: {error}"), result.stderr
    assert (calls.read_text() if calls.exists() else "") == before


@pytest.mark.slow_variants
@pytest.mark.parametrize("line", ["logs", "logs --json", "service.logs web", "host.logs w1"])
def test_empty_result_is_not_an_error(workdir: Path, line: str) -> None:
    result = inv(workdir, *line.split(), "--grep", "absent")
    assert (result.returncode, result.stdout) == (0, ""), result.stderr


@pytest.mark.slow_variants
@pytest.mark.parametrize("line", ["web,wbe", "wbe", "wbe,web --follow", "wbe --follow"])
def test_mistyped_service_is_an_error(workdir: Path, line: str) -> None:
    result = inv(workdir, "logs", *line.split())
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith("error: wbe: ")
