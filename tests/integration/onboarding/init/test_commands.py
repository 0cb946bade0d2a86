"""The `init` command against SSH servers on loopback."""

from __future__ import annotations

import io
import json
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.session.ssh.host_keys.known_hosts import fingerprint
from fabfile.session.workspace.services_file import load_project
from fabfile.session.workspace.vault.service_secrets import load_service_secrets
from tests.support.hosts.loopback_sshd import Sshd, client_key, sshd
from tests.support.hosts.script_host import make_root

COMPOSE = """
services:
  web: {build: ., ports: ["80:80"], environment: {API_TOKEN: correct-horse}}
  db: {image: postgres:16, environment: [POSTGRES_PASSWORD=$DB_PASSWORD]}
"""
pytestmark = pytest.mark.linux  # the probe reads /proc


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def _debian_root(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PROBE_ROOT", str(make_root(tmp_path_factory.mktemp("root"))))


def report_machine(server: Sshd, machine: str, boot_id: str = "") -> None:
    """Run the real probe with this architecture, as if on Debian with systemd, whatever the test machine runs."""
    script = shlex.quote(f'uname() {{ echo {machine}; }}; systemctl() {{ [ "$1" != --version ] || echo systemd 252; }}')
    edits = [
        "s|^ *root=$1$|root=$PROBE_ROOT|",
        "s|/usr/bin/python3 -V|echo Python 3.11.2|",
        *([f"s/boot $boot/boot {boot_id}/"] if boot_id else []),
    ]
    probe = shlex.join(["sed", "; ".join(edits)])
    server.shell = ("sh", "-c", f'case "$0" in *-Hltn*) exec sh -c "$0";; esac; (echo {script}; {probe}) | sh -c "$0"')


@dataclass
class Project:
    directory: Path
    home: Path
    server: Sshd
    capsys: pytest.CaptureFixture[str]

    @property
    def target(self) -> str:
        return f"root@127.0.0.1:{self.server.port}"

    def init(self, *arguments: str) -> dict[str, Any]:
        """Return the JSON result, with the exit code and stderr added."""
        code: object = 0
        try:
            NexusProgram(namespace("init")).run(["inv", "init", "--key", str(client_key(self.home)), *arguments, "--json"])
        except SystemExit as stop:
            code = stop.code
        output = self.capsys.readouterr()
        return {**json.loads(output.out), "code": code, "stderr": output.err}

    def init_confirmed(self) -> dict[str, Any]:
        return self.init(self.target, "--yes", "--fingerprint", fingerprint(self.server.host_key))

    def files(self) -> dict[str, bytes]:
        return {str(p.relative_to(self.directory)): p.read_bytes() for p in self.directory.rglob("*") if p.is_file()}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Project]:
    directory, home = tmp_path / "My Shop", tmp_path / "user"
    directory.mkdir()
    (home / ".ssh").mkdir(parents=True)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("NEXUS_STATE", raising=False)
    with sshd() as server:
        report_machine(server, "x86_64")
        (home / ".ssh/config").write_text(
            f"UserKnownHostsFile {home}/.ssh/known_hosts\nHost deploy\nHostName 127.0.0.1\nPort {server.port}\nUser root\n"
        )
        yield Project(directory, home, server, capsys)


def test_alias_named_like_a_command_is_confirmed_and_written(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("y\ny\n"))
    result = project.init("deploy")
    assert result["code"] == 0, result
    assert fingerprint(project.server.host_key) in result["stderr"]
    assert "ssh-keygen -lf /etc/ssh/ssh_host_" in result["stderr"]
    assert (project.home / ".ssh/known_hosts").read_text() == project.server.known_hosts_line
    assert result["urls"] == ["http://127.0.0.1/"]
    assert result["hosts"] == [{"name": "deploy", "ssh": "deploy", "roles": ["manager", "worker", "loadbalancer"]}]
    cluster, warnings, services = load_project(None, {}, project.directory)
    assert (cluster.name, warnings, [service.name for service in services]) == ("my-shop", (), ["hello"])
    assert b"key: ~/id\n" in project.files()["hosts.yml"]


@pytest.mark.parametrize("options", [(), ("--yes",), ("--yes", "--fingerprint", "SHA256:other")])
def test_no_login_without_a_confirmed_key(
    project: Project, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("n\n"))
    assert project.init(project.target, *options)["code"] == 1
    assert not project.server.offered
    assert not (project.home / ".ssh/known_hosts").exists()
    assert not project.files()


def test_declined_proposal_writes_nothing(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("y\nn\n"))
    assert "Write these files?" in project.init(project.target)["stderr"]
    assert not project.files()


def test_changed_key_is_refused(project: Project) -> None:
    with sshd() as old:
        (project.home / ".ssh/known_hosts").write_text(
            old.known_hosts_line.replace(f":{old.port}", f":{project.server.port}")
        )
    assert "ssh-keygen -R" in project.init_confirmed()["hint"]
    assert not project.server.offered


def test_denied_login_names_the_option(project: Project) -> None:
    project.server.accepted = []
    stderr = project.init_confirmed()["stderr"]
    assert "--key" in stderr
    assert "hosts.host1" not in stderr
    assert not project.files()


def test_unsuitable_host_writes_nothing(project: Project) -> None:
    report_machine(project.server, "s390x")
    assert "s390x" in project.init_confirmed()["error"]
    assert not project.files()


def test_same_machine_twice_is_refused(project: Project) -> None:
    (project.home / ".ssh/known_hosts").write_text(project.server.known_hosts_line)
    assert "same machine" in project.init(project.target, "--yes", "deploy")["error"]
    assert not project.files()


def test_secrets_reach_only_the_vault_and_survive_further_runs(project: Project) -> None:
    (project.directory / "compose.yml").write_text(COMPOSE)
    (project.directory / ".gitignore").write_text("*.pyc")
    result, files = project.init_confirmed(), project.files()
    cluster, _, _ = load_project(None, {}, project.directory)
    assert {*load_service_secrets(cluster).values} == {"API_TOKEN", "DB_PASSWORD"}  # a deploy adds the superuser's
    assert load_service_secrets(cluster).values["API_TOKEN"].value == "correct-horse"
    assert "correct-horse" not in str(result)
    assert {name for name in files if b"correct-horse" in files[name]} == {"compose.yml", ".nexus/my-shop/secrets.json"}
    assert files[".gitignore"] == b"*.pyc\n# Added by nexus init\n.nexus/\n.env\n"

    again = project.init_confirmed()
    assert (again["created"], "secrets.set" in str(again["steps"])) == ([], False)
    (project.directory / "services.yml").unlink()
    assert project.init_confirmed()["created"] == ["services.yml"]
    assert "host.add" in project.init("root@127.0.0.2")["hint"]
    assert project.files() == files


def test_one_server_gets_a_limited_repository(project: Project) -> None:
    (project.directory / "compose.yml").write_text(COMPOSE)
    for _ in ("a new hosts.yml", "an existing one"):
        assert any("do not survive" in note for note in project.init_confirmed()["notes"])
        cluster = load_project(None, {}, project.directory)[0]
        assert cluster.backups["local"].max_size
        assert b"do not survive" in project.files()["hosts.yml"]
        assert b"backup: {every: 1h, keep: 3d}" in project.files()["services.yml"]
        (project.directory / "services.yml").unlink()


@pytest.mark.slow
def test_three_servers_behind_one_address(project: Project) -> None:
    (project.directory / "compose.yml").write_text(COMPOSE)
    with sshd() as second, sshd() as third:
        servers = (project.server, second, third)
        for server in servers:
            report_machine(server, "x86_64", boot_id=str(server.port))
        (project.home / ".ssh/known_hosts").write_text("".join(server.known_hosts_line for server in servers))
        result = project.init(*(f"root@127.0.0.1:{server.port}" for server in servers), "--yes", "--domain", "example.org")
    assert [point["subject"] for point in result["single_points"]] == ["web", "host1"]
    assert result["steps"][-1].split()[-3:] == ["example.org", "A", "127.0.0.1"]
    cluster, _, _ = load_project(None, {}, project.directory)
    assert b"replicas: 3" in project.files()["services.yml"]
    assert cluster.backups


def test_file_that_appears_during_the_probe_is_kept(project: Project) -> None:
    project.server.before_command = lambda _: (project.directory / "hosts.yml").write_text("mine")
    assert "hosts.yml" in project.init_confirmed()["error"]
    assert project.files() == {"hosts.yml": b"mine"}
