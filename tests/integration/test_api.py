"""The public API and its example, against SSH servers on the loopback interface."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import paramiko
import pytest
import yaml
from fabric import Connection, Group

from fabfile.api import HostKeyError, InputError, connect
from fabfile.common.resources import RESOURCES_DIR
from fabfile.session.ssh.host_keys.known_hosts import UntrustedKeyError
from tests.support.hosts.loopback_sshd import Sshd, client_key, sshd

EXAMPLE = RESOURCES_DIR / "examples/custom-tasks/tasks.py"
COMPARE_LIBRARIES = """
import fabric, invoke, invoke.parser
owners = (invoke.Program, invoke.Executor, invoke.Task, invoke.Config, invoke.parser.Parser, fabric.Connection)
before = [dict(vars(owner)) for owner in owners]
import nexus_ops.api
assert before == [dict(vars(owner)) for owner in owners]
"""


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[dict[str, Sshd]]:
    """A manager and two workers with trusted keys, whose hosts.yml is in `tmp_path`."""
    with sshd() as m1, sshd() as w1, sshd() as w2:
        servers = {"m1": m1, "w1": w1, "w2": w2}
        hosts = {
            name: {"ssh": "127.0.0.1", "port": server.port, "roles": ["manager" if server is m1 else "worker"]}
            for name, server in servers.items()
        }
        defaults = {"user": "root", "key": str(client_key(tmp_path)), "known_hosts": "known_hosts", "ssh_config": "none"}
        (tmp_path / "known_hosts").write_text("".join(server.known_hosts_line for server in servers.values()))
        (tmp_path / "hosts.yml").write_text(yaml.safe_dump({"cluster": "c", "defaults": defaults, "hosts": hosts}))
        yield servers


def python(directory: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run Python in a project that has the example, and the package under its installed name."""
    (directory / "nexus_ops").symlink_to(RESOURCES_DIR / "fabfile")
    (directory / "tasks.py").write_text(EXAMPLE.read_text())
    env = {"PATH": "/usr/bin:/bin", "HOME": str(directory)}
    return subprocess.run([sys.executable, *args], cwd=directory, env=env, capture_output=True, text=True, timeout=120)


def test_example_runs_on_the_hosts_of_a_role(servers: dict[str, Sshd], tmp_path: Path) -> None:
    result = python(tmp_path, "-m", "invoke", "disk")
    assert (result.returncode, result.stderr) == (0, "")
    assert re.fullmatch(r"w1 \d+%\nw2 \d+%\n", result.stdout)
    assert [server.commands for server in servers.values()] == [[], ["df -P /"], ["df -P /"]]


def test_example_runs_nothing_if_a_host_key_changed(servers: dict[str, Sshd], tmp_path: Path) -> None:
    servers["w2"].host_key = paramiko.ECDSAKey.generate()
    result = python(tmp_path, "-m", "invoke", "disk")
    assert result.returncode == 1
    assert re.match(r"error: w2: .*CHANGED", result.stderr), result.stderr
    assert servers["w2"].offered == []
    assert not any(server.commands for server in servers.values())


def test_unknown_host_key_is_refused(servers: dict[str, Sshd], tmp_path: Path) -> None:
    (tmp_path / "known_hosts").write_text(servers["w1"].known_hosts_line)
    with pytest.raises(HostKeyError) as raised, connect("workers", inventory=tmp_path / "hosts.yml"):
        pass
    assert raised.value.host == "w2"


def test_connection_is_closed_and_verifies_the_key_if_fabric_reopens_it(servers: dict[str, Sshd], tmp_path: Path) -> None:
    with connect("m1", inventory=tmp_path / "hosts.yml") as group:
        [connection] = group
        assert isinstance(group, Group)
        assert isinstance(connection, Connection)
        assert connection.run("echo hello", hide=True, in_stream=False).stdout == "hello\n"
    assert not connection.is_connected
    servers["m1"].host_key = paramiko.ECDSAKey.generate()
    with pytest.raises(UntrustedKeyError):
        connection.run("true", in_stream=False)


def test_unknown_role_is_refused_before_any_login(servers: dict[str, Sshd], tmp_path: Path) -> None:
    with pytest.raises(InputError), connect("m1,wrokers", inventory=tmp_path / "hosts.yml"):
        pass
    assert servers["m1"].logins == 0


def test_import_does_not_patch_invoke_or_fabric(tmp_path: Path) -> None:
    result = python(tmp_path, "-c", COMPARE_LIBRARIES)
    assert result.returncode == 0, result.stderr


def test_reference_shows_the_example() -> None:
    assert EXAMPLE.read_text().partition("\n\n")[2] in (RESOURCES_DIR / "docs/reference/api.md").read_text()
