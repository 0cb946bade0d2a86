"""The `inv service.import` command: stdout, stderr and the output file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.config.model.service import Application
from fabfile.session.workspace.services_file import load_application

RunImport = Callable[..., tuple[int, str, str]]
COMPOSE = """services:
  web: {image: example/web:1, ports: ["8080:80"], environment: {API_TOKEN: hunter2}, restart: always, pid: host}
"""


@pytest.fixture
def run_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> RunImport:
    """Return a function that runs the command next to a Compose file and returns exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    (tmp_path / "compose.yml").write_text(COMPOSE)
    root = namespace()

    def run(*args: str) -> tuple[int, str, str]:
        code = 0
        try:
            NexusProgram(root).run(["inv", "service.import", *args])
        except SystemExit as raised:
            code = int(raised.code or 0)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return run


def test_yaml_goes_to_stdout_and_notes_to_stderr(run_import: RunImport) -> None:
    """This makes `> services.yml` produce a valid file."""
    code, out, err = run_import("compose.yml")
    assert code == 0
    assert "image: example/web:1" in out
    assert "secrets: [API_TOKEN]" in out
    assert "pid" in err
    assert "restart" in err
    assert "before the first deploy: inv secrets.set API_TOKEN" in err
    assert "hunter2" not in out + err


def test_existing_output_is_overwritten_only_with_yes(run_import: RunImport, tmp_path: Path) -> None:
    existing = tmp_path / "services.yml"
    existing.write_text("services: {}\n")
    code, out, err = run_import("compose.yml", "--output", "services.yml")
    assert (code, out, existing.read_text()) == (1, "", "services: {}\n")
    assert "already exists" in err
    assert run_import("compose.yml", "--output", "services.yml", "--yes")[0] == 0
    assert "example/web:1" in existing.read_text()


@pytest.mark.parametrize("file", ["gone.yml", ".", "compose.yml,elsewhere/web.service"])
def test_unreadable_input_fails_without_traceback(run_import: RunImport, file: str) -> None:
    code, out, err = run_import(file)
    assert (code, out) == (1, "")
    assert err.startswith("error: ")
    assert "Traceback" not in err


def test_overwritten_file_keeps_its_application(run_import: RunImport, tmp_path: Path) -> None:
    path = tmp_path / "services.yml"
    path.write_text("app: shop\ncluster: ['ops@[2001:db8::1]:2222', m2]\nservices: {old: [run]}\n")
    assert run_import("compose.yml", "--output", "services.yml", "--yes")[0] == 0
    assert load_application(tmp_path) == Application("shop", ("ops@[2001:db8::1]:2222", "m2"))
    assert "old" not in path.read_text()


def test_caddyfile_is_refused(run_import: RunImport, tmp_path: Path) -> None:
    (tmp_path / "Caddyfile").write_text("{\n  admin off\n}\n:80 {\n  reverse_proxy web:80\n}\n")
    code, out, err = run_import("Caddyfile")
    assert (code, out) == (1, "")
    assert "Caddyfiles are not supported" in err
