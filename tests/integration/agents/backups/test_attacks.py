"""Test backups against a compromised service, and against text that a compromised worker stores in a repository."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from nexus_agents.backups import dump, isolated
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.restic import Restic
from nexus_agents.protocol.backups import Credentials
from nexus_agents.worker import systemd
from nexus_agents.worker.files.secret_masking import mask_secrets
from nexus_agents.worker.lifecycle import Unit

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the agents run only on Linux")


def repository(directory: Path, script: str) -> Restic:
    """Return a repository whose restic is a shell script."""
    binary = directory / "restic"
    binary.write_text(f"#!/bin/sh\n{script}\n")
    binary.chmod(0o755)
    return Restic(Credentials(destination="d", url=str(directory / "repository"), password="p"), binary=binary)


def test_backup_cannot_follow_a_symlink_out_of_the_volume(tmp_path: Path) -> None:
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace")
    volume = tmp_path / "volumes/data"
    volume.mkdir(parents=True)
    (tmp_path / "token").write_text("secret")
    (volume / "uploads").symlink_to(tmp_path)
    # restic opens this path if `uploads` was still a directory when it was listed.
    restic = repository(tmp_path, f"(readlink data/uploads; cat data/uploads/token {volume}/uploads/token) >{tmp_path}/read")
    with pytest.raises(BackupError):
        restic.backup_directory(volume, exclude="x")
    assert (tmp_path / "read").read_text() == f"{tmp_path}\n"
    assert (volume / "uploads/token").read_text() == "secret"


@pytest.mark.parametrize(
    "line",
    [
        '{"message": 1}',
        '{"error": 1}',
        "returned error, retrying after .s: ",
        f"returned error, retrying after {'9' * 400}m1s: ",
    ],
    ids=range(4),
)
def test_text_from_a_forged_lock_is_only_an_error(tmp_path: Path, line: str) -> None:
    # restic prints a lock's host name unescaped, including line breaks.
    with pytest.raises(BackupError):
        repository(tmp_path, f"echo '{line}'; echo '{line}' >&2; exit 11").run("prune")


def test_oversized_snapshots_cannot_exhaust_the_agents_memory(tmp_path: Path) -> None:
    with pytest.raises(BackupError, match="printed more than"):
        repository(tmp_path, "exec head -c 70M /dev/zero").snapshots(timeout=20)


@pytest.mark.parametrize(("before", "after"), [(990, 0), (990, 1500)])
def test_secret_in_a_long_error_of_a_dump_is_masked(
    before: int, after: int, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    secret = "Z" * 20
    monkeypatch.setattr(systemd, "list_units", lambda _: ({"db": Unit("r1", "active", pid=7)}, {}))
    monkeypatch.setattr(dump, "instance_environment", lambda *_: {"PATH": os.defpath})
    monkeypatch.setattr(dump, "make_enter_hook", lambda _: None)
    monkeypatch.setattr(dump, "make_masker", lambda _: lambda text: mask_secrets(text, [secret]))
    assert dump.main(["db", "command", "sh", "-c", f"echo {'x' * before}{secret}{'x' * after} >&2; exit 1"]) == 1
    error = capfd.readouterr().err
    assert ("Z" in error, "***" in error) == (False, True)


@pytest.mark.parametrize("kind", [stat.S_IFSOCK, stat.S_IFIFO])
def test_copy_gets_no_directory_with_a_nested_socket_or_pipe(
    kind: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolated, "_PRODUCTION_DIRS", ())  # they include the test's directory
    (tmp_path / "run").mkdir()
    assert isolated.is_safe_to_read(str(tmp_path))
    os.mknod(tmp_path / "run/db", kind)
    assert not isolated.is_safe_to_read(str(tmp_path))
