"""host.exec, host.shell, host.logs and host.restart on the lab. The login on w2 is a non-root user with sudo."""

from __future__ import annotations

import json
import os
import signal
import subprocess

import pytest

from fabfile.chaos.runner.load import LoadGenerator
from tests.e2e.support.cluster_state import HELLO
from tests.e2e.support.lab import HOSTS, MANAGERS, ROOT, Lab, consul_pids, eventually


def test_exec_runs_as_root_on_all_hosts(services_lab: Lab) -> None:
    """The SSH login user does not matter, and no shell expands the arguments."""
    lab = services_lab
    result = lab.inv("host.exec", "all", "--json", "--", "sh", "-c", 'id -un; echo "$1"; exit 3', "sh", "$HOME; *")
    records = [json.loads(line) for line in result.stdout.splitlines()]
    assert {record["host"] for record in records} == set(HOSTS), result.stderr
    assert {(record["code"], record["stdout"], record["stderr"]) for record in records} == {(3, "root\n$HOME; *\n", "")}
    assert result.returncode == 1
    assert lab.inv_ok("host.exec", "w2", "--user", "nobody", "--", "id", "-un").split() == ["w2", "nobody"]


def test_ctrl_c_stops_exec_on_all_hosts(services_lab: Lab) -> None:
    """On w2, the command runs under sudo."""
    lab = services_lab

    def running() -> list[str]:
        return [host for host in ("w1", "w2") if lab.run(host, "pgrep -f '[s]leep 4322'", check=False)]

    process = lab.start_inv("host.exec", "workers", "--", "sleep", "4322")
    eventually(lambda: running() == ["w1", "w2"])
    process.send_signal(signal.SIGINT)
    assert process.wait(120) == 130
    eventually(lambda: running() == [], describe=running)


def run_in_terminal(lab: Lab, *args: str) -> tuple[int, str]:
    """Run `inv` on a pseudo-terminal, and return its exit code and output."""
    controller, terminal = os.openpty()
    argv, env = lab.argv(*args), lab.env({"TERM": "xterm-256color"})
    shell = subprocess.Popen(
        argv, cwd=ROOT, env=env, stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True
    )
    os.close(terminal)
    try:
        return shell.wait(120), os.read(controller, 4096).decode()
    finally:
        os.close(controller)


def test_shell_gets_a_terminal_under_sudo(services_lab: Lab) -> None:
    lab = services_lab
    code, output = run_in_terminal(lab, "host.shell", "w2", "--", "sh", "-c", "stty size; id -un; tty; exit 4")
    assert (code, output.split()[:3]) == (4, ["0", "0", "root"])
    assert output.split()[3].startswith("/dev/pts/")


@pytest.mark.parametrize("verb", ["exec", "run"])
@pytest.mark.parametrize("service", ["hello", "boxed"])
def test_service_command_gets_terminal_only_if_operator_has_one(services_lab: Lab, service: str, verb: str) -> None:
    shell = ["/bin/busybox", "sh"] if service == "boxed" else ["sh"]
    args = (f"service.{verb}", service, "--", *shell, "-c", "[ -t 0 ] && [ -t 1 ] && echo a terminal; exit 4")
    code, output = run_in_terminal(services_lab, *args)
    assert (code, "a terminal" in output) == (4, True), output
    piped = services_lab.inv(*args)
    assert (piped.returncode, piped.stdout) == (4, "")


def test_logs_of_several_hosts_are_merged_by_time(services_lab: Lab) -> None:
    """Only managed units are shown by default. A misspelled unit name gets a suggestion."""
    lab = services_lab
    lines = [json.loads(line) for line in lab.inv_ok("host.logs", "managers", "--json", "--lines", "60").splitlines()]
    assert [line["at"] for line in lines] == sorted(line["at"] for line in lines)
    assert [line["unit"] for line in lines if line["unit"] != "consul" and not line["unit"].startswith("nexus-")] == []
    _date, _time, host, unit, *_ = lab.inv_ok("host.logs", "m1", "--unit", "consul", "--lines", "1").split()
    assert (host, unit) == ("m1", "consul")
    misspelled = lab.inv("host.logs", "all", "--unit", "cadddy")
    assert (misspelled.returncode, "did you mean caddy?" in misspelled.stderr) == (1, True), misspelled.stderr


def test_restart_of_consul_on_all_managers_loses_no_request(services_lab: Lab) -> None:
    """The managers restart one at a time, with the Raft leader last."""
    lab, before = services_lab, consul_pids(services_lab)
    leader = lab.status()["raft_leader"]
    with LoadGenerator(HELLO, rate=10) as load:
        output = lab.inv_ok("host.restart", "managers", "--unit", "consul", "--yes")
    order = [line.partition(":")[0] for line in output.splitlines() if "restarted and is healthy" in line]
    assert (set(order), order[-1]) == (set(MANAGERS), leader)
    after = consul_pids(lab)
    assert {host for host in HOSTS if before[host] != after[host]} == set(MANAGERS)
    assert not load.failed(), load.failed()[:5]


def test_restart_of_caddy_waits_for_its_routes(services_lab: Lab) -> None:
    """The first request after the command returns must succeed."""
    services_lab.inv_ok("host.restart", "lb1", "--unit", "caddy", "--yes")
    with LoadGenerator(HELLO, rate=10) as load:
        eventually(lambda: len(load.samples) > 10)
    assert not load.failed(), load.failed()[:5]
