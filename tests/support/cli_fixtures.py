"""Fixtures that run commands in process, from their command-line arguments."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.session.ssh.fleet import close_spare_remotes
from fabfile.session.state import copies, key_login, operations
from tests.support.cli_types import RunCli


@pytest.fixture(autouse=True)
def _unreachable_managers(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep commands from pulling the cluster's state from the example addresses. The tests of `state` override this."""
    monkeypatch.setattr(operations, "CopyReader", lambda *_: copies.CopyReader([], None))
    monkeypatch.setattr(key_login, "is_operator_denied", lambda _: False)
    yield
    close_spare_remotes()


@pytest.fixture
def run_cli(capsys: pytest.CaptureFixture[str]) -> RunCli:
    """Return a function that runs a command line as `inv` does and returns its exit code, stdout and stderr."""
    root = namespace()

    def run(*args: str) -> tuple[int, str, str]:
        code = 0
        try:
            NexusProgram(root).run(["inv", *args])
        except SystemExit as exit_error:
            code = int(exit_error.code or 0)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return run
