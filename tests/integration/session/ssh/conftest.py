"""Provide a loopback SSH server and a connection to it for the SSH tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.session.ssh.remote import Remote
from tests.support.hosts.loopback_sshd import Sshd, make_remote, sshd


@pytest.fixture
def server() -> Iterator[Sshd]:
    with sshd() as running:
        yield running


@pytest.fixture
def remote(server: Sshd, tmp_path: Path) -> Iterator[Remote]:
    connection = make_remote(server, tmp_path)
    yield connection
    connection.close()


@pytest.fixture
def hang(tmp_path: Path) -> Iterator[str]:
    """A shell command that blocks until the test ends. The test fails if it waits for the command to finish."""
    running, expired = tmp_path / "test-running", tmp_path / "hang-expired"
    running.touch()
    yield f"for i in $(seq 120); do [ -e {running} ] || exit; sleep 0.5; done; touch {expired}"
    running.unlink()
    assert not expired.exists()
