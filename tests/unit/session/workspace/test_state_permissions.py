"""Test that loose permissions on the state directory are fixed with a warning, or cause an error."""

from __future__ import annotations

from pathlib import Path
from stat import S_IMODE

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.refusals import Refusal
from fabfile.operations.cluster.commands import secrets
from fabfile.session.workspace.state import SECRETS_FILE, restrict_permissions
from fabfile.session.workspace.vault.store import Vault
from tests.support.refusals import refused
from tests.support.samples.cluster import SECRETS


@pytest.fixture
def state_directory(tmp_path: Path) -> Path:
    Vault(tmp_path / ".nexus" / "prod").save(SECRETS)
    return tmp_path / ".nexus" / "prod"


def file_mode(path: Path) -> int:
    return S_IMODE(path.stat().st_mode)


def test_new_or_missing_directory_causes_no_warning(state_directory: Path, tmp_path: Path) -> None:
    assert restrict_permissions(state_directory) == ()
    assert restrict_permissions(tmp_path / "none" / "prod") == ()


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o666, 0o604])
def test_readable_secrets_are_restricted_with_a_warning(state_directory: Path, mode: int) -> None:
    """They may have been read already, so the warning suggests a rotation. Backup copies are checked too."""
    backup = state_directory / "before-import-1"
    Vault(backup).save(SECRETS)
    for file in (state_directory / SECRETS_FILE, backup / SECRETS_FILE):
        file.chmod(mode)
    warnings = restrict_permissions(state_directory)
    assert [file_mode(state_directory / SECRETS_FILE), file_mode(backup / SECRETS_FILE)] == [0o600, 0o600]
    assert len(warnings) == 2
    assert f"{SECRETS_FILE} was accessible to other users ({mode:04o})" in warnings[0]
    assert "inv secrets.rotate" in warnings[0]
    assert restrict_permissions(state_directory) == ()


@pytest.mark.parametrize("mode", [0o777, 0o722, 0o755])
def test_accessible_directories_are_restricted_with_a_warning(state_directory: Path, mode: int) -> None:
    """The parent directory is changed only if other users can write to it."""
    state_directory.chmod(mode)
    state_directory.parent.chmod(mode)
    warnings = restrict_permissions(state_directory)
    assert file_mode(state_directory) == 0o700
    assert file_mode(state_directory.parent) == (0o755 if mode == 0o755 else 0o700)
    assert len(warnings) == (1 if mode == 0o755 else 2)


def test_world_writable_state_root_is_refused_unless_sticky(tmp_path: Path) -> None:
    """The mode of a shared $NEXUS_STATE directory is never changed."""
    root = tmp_path / "shared"
    Vault(root / "prod").save(SECRETS)
    root.chmod(0o777)
    with refused(Refusal.WORLD_WRITABLE) as caught:
        restrict_permissions(root / "prod")
    assert "NEXUS_STATE" in caught.value.hint
    assert file_mode(root) == 0o777
    root.chmod(0o1777)
    assert restrict_permissions(root / "prod") == ()


@pytest.mark.parametrize("place", ["root", "cluster"])
def test_file_in_place_of_the_directory_is_refused(tmp_path: Path, place: str) -> None:
    """In particular, the mode of /dev/null must not be changed."""
    (tmp_path / "file").write_text("")
    with refused(Refusal.NOT_A_DIRECTORY):
        restrict_permissions(tmp_path / "file" if place == "cluster" else tmp_path / "file" / "prod")
    with refused(Refusal.NOT_A_DIRECTORY) as caught:
        restrict_permissions(Path("/dev/null/prod"))
    assert caught.value.message.startswith("/dev/null ")


def test_mode_that_cannot_be_changed_is_an_error(state_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file system may not support permissions, or the file may belong to another user."""
    (state_directory / SECRETS_FILE).chmod(0o644)
    monkeypatch.setattr(Path, "chmod", lambda *_: None)
    with refused(Refusal.CHMOD_FAILED, naming="0644"):
        restrict_permissions(state_directory)


def test_commands_restrict_permissions_when_loading_hosts(
    state_directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(state_directory.parent.parent)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    monkeypatch.delenv("NEXUS_STATE", raising=False)
    Path("hosts.yml").write_text("cluster: prod\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}}\n")
    (state_directory / SECRETS_FILE).chmod(0o644)
    with pytest.raises(Exit):
        secrets.export(Context(), "prod.age", passphrase_file="missing")
    assert capsys.readouterr().err.startswith(f"warning: .nexus/prod/{SECRETS_FILE} was accessible to other users (0644)")
    assert file_mode(state_directory / SECRETS_FILE) == 0o600
