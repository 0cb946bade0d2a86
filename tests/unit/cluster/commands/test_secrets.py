"""Test secrets.set, secrets.list and secrets.unset. A value is never printed or passed as an argument."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram

RunLines = Callable[..., tuple[int, list[str]]]
SERVICES = "services: {web: {command: run, secrets: [DB]}}\n"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project directory whose only host does not exist."""

    def connect(*_: object) -> None:
        raise AssertionError("a connection was made")

    monkeypatch.setattr("fabfile.ssh.connect.new_connection", connect)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager, worker]}}\n")
    (tmp_path / "services.yml").write_text(SERVICES)
    return tmp_path


@pytest.fixture
def run_command(project: Path, capsys: pytest.CaptureFixture[str]) -> RunLines:
    """Run a command as `inv` does. Return the exit code and the lines of stdout and stderr."""
    root = namespace()

    def run(*args: str) -> tuple[int, list[str]]:
        code = 0
        try:
            NexusProgram(root).run(["inv", *args])
        except SystemExit as error:
            code = int(error.code or 0)
        captured = capsys.readouterr()
        return code, [*captured.out.splitlines(), *captured.err.splitlines()]

    return run


@pytest.fixture
def set_stdin(monkeypatch: pytest.MonkeyPatch) -> Callable[[bytes], None]:
    """Return a function that replaces stdin with the given bytes."""
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def test_secret_is_set_listed_and_unset(run_command: RunLines, project: Path, set_stdin: Callable[[bytes], None]) -> None:
    """The value comes from stdin or a file. A secret cannot be unset while a service uses it."""
    set_stdin(b"hunter2\n")
    assert run_command("secrets.set", "DB")[0] == 0
    (project / "value").write_text("hunter2")
    assert run_command("secrets.set", "DB", "--file", "value") == (0, ["DB: already has this value"])
    code, lines = run_command("secrets.list", "--json")
    [entry] = json.loads("\n".join(lines))
    assert (code, entry["name"], entry["services"]) == (0, "DB", ["web"])
    assert run_command("secrets.unset", "DB") == (1, ["error: DB is used by web", "hint: remove it from services.yml first"])
    (project / "services.yml").write_text("services: {}\n")
    assert run_command("secrets.unset", "DB")[0] == 0
    assert run_command("secrets.unset", "DB")[0] == 1
    assert "hunter2" not in "".join(p.read_text() for p in (project / ".nexus").rglob("*") if p.is_file())


@pytest.mark.parametrize("task", ["plan", "deploy --yes", "service.deploy --yes", "secrets.rotate gossip --yes"])
def test_missing_secret_is_reported_before_connecting(run_command: RunLines, task: str) -> None:
    """This applies to every command that plans or deploys services."""
    code, lines = run_command(*task.split())
    assert (code, lines[-2:]) == (
        1,
        ["error: services.yml:1: services.web.secrets: the secret DB is not set", "hint: inv secrets.set DB"],
    )


def test_errors_do_not_reveal_the_value(run_command: RunLines, set_stdin: Callable[[bytes], None]) -> None:
    """This includes a value that was typed in place of the name."""
    set_stdin(b"hunter2\0")
    for args in (("DB",), ("hunter2!",), ("DB", "--file", "gone")):
        code, lines = run_command("secrets.set", *args)
        assert code == 1
        assert "hunter2" not in "".join(lines)
