"""Test syncing two operators' state directories through the shared encrypted file."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from fabfile.common.errors import NexusError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.workspace.state import StateDirectory
from fabfile.workspace.vault.merge import secrets_version_id
from fabfile.workspace.vault.service_secrets import load_service_secrets, set_secret
from fabfile.workspace.vault.store import Vault
from fabfile.workspace.vault.sync import needs_sync, shared_file_path, sync_secrets
from tests.support.age_files import PASSPHRASE, encrypt
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, SECRETS


@pytest.fixture(autouse=True)
def _low_work_factor(monkeypatch: pytest.MonkeyPatch) -> None:
    """pyrage still decrypts the files. test_export.py covers its encryption."""
    monkeypatch.setattr(pyrage.passphrase, "encrypt", encrypt)


@pytest.fixture
def operators(tmp_path: Path) -> tuple[Cluster, Cluster]:
    """Ann, who has the cluster's secrets, and Bo, who has only cloned her repository."""
    ann, bo = (
        replace(CLUSTER, source=tmp_path / "hosts.yml", state=tmp_path / operator / "prod") for operator in ("ann", "bo")
    )
    set_secret(ann, "A", "a", 1)
    StateDirectory(ann.state).save_versions({"consul": "1.21.0"})
    return ann, bo


def values(cluster: Cluster) -> dict[str, str]:
    return {name: secret.value for name, secret in load_service_secrets(cluster).values.items()}


def test_sync_converges_for_both_operators(operators: tuple[Cluster, Cluster]) -> None:
    """Once they agree, further syncs do not rewrite the shared file."""
    ann, bo = operators
    assert not needs_sync(ann)
    assert "secret A" in sync_secrets(ann, PASSPHRASE).pushed
    first_pull = sync_secrets(bo, PASSPHRASE)
    assert ("secret A" in first_pull.pulled, first_pull.pushed, values(bo)) == (True, (), {"A": "a"})
    assert StateDirectory(bo.state).cluster_id == StateDirectory(ann.state).cluster_id
    set_secret(ann, "A", "a2", 2)
    set_secret(bo, "B", "b", 2)
    StateDirectory(bo.state).save_versions({"consul": "1.22.0"})
    assert needs_sync(bo)
    assert sync_secrets(bo, PASSPHRASE).pushed == ("secret B",)
    result = sync_secrets(ann, PASSPHRASE)
    assert (result.pulled, result.pushed) == (("secret B",), ("secret A",))
    assert StateDirectory(ann.state).versions() == {"consul": "1.22.0"}
    sync_secrets(bo, PASSPHRASE)
    assert values(ann) == values(bo) == {"A": "a2", "B": "b"}
    before = shared_file_path(ann).read_bytes()
    for operator in operators:
        repeated = sync_secrets(operator, PASSPHRASE)
        assert (repeated.pulled, repeated.pushed, needs_sync(operator)) == ((), (), False)
    assert shared_file_path(ann).read_bytes() == before


def test_conflict_changes_nothing_until_it_is_resolved(operators: tuple[Cluster, Cluster]) -> None:
    """The error names the secret but not its values. The discarded side is backed up."""
    ann, bo = operators
    sync_secrets(ann, PASSPHRASE)
    sync_secrets(bo, PASSPHRASE)
    set_secret(ann, "A", "of-ann", 2)
    set_secret(bo, "A", "of-bo", 3)
    sync_secrets(ann, PASSPHRASE)
    before = shared_file_path(ann).read_bytes(), secrets_version_id(Vault(bo.state).load())  # type: ignore[arg-type]
    with refused(Refusal.SECRETS_CONFLICT, naming="secret A") as caught:
        sync_secrets(bo, PASSPHRASE)
    assert "--prefer mine" in caught.value.hint
    assert before == (shared_file_path(ann).read_bytes(), secrets_version_id(Vault(bo.state).load()))  # type: ignore[arg-type]
    backup = sync_secrets(bo, PASSPHRASE, "file").backup_directory
    assert backup is not None
    assert "of-bo" in (backup / "secrets.json").read_text()
    assert values(bo) == {"A": "of-ann"}


def test_sync_refuses_no_secrets_wrong_passphrase_or_other_cluster(operators: tuple[Cluster, Cluster]) -> None:
    ann, bo = operators
    with refused(Refusal.SECRETS_MISSING):
        sync_secrets(bo, PASSPHRASE)
    sync_secrets(ann, PASSPHRASE)
    with pytest.raises(NexusError, match="cannot be decrypted"):
        sync_secrets(bo, "another passphrase")
    StateDirectory(bo.state).ensure_cluster_id()
    with refused(Refusal.OTHER_CLUSTER):
        sync_secrets(bo, PASSPHRASE)


def test_replaced_snapshot_key_is_backed_up(operators: tuple[Cluster, Cluster]) -> None:
    """Otherwise the local snapshots could never be decrypted again."""
    ann, bo = operators
    for operator in operators:
        Vault(operator.state).save(replace(SECRETS, snapshots=f"key-of-{operator.state.parent.name}"))
    assert sync_secrets(ann, PASSPHRASE).backup_directory is None
    backup = sync_secrets(bo, PASSPHRASE).backup_directory
    assert backup is not None
    assert "key-of-bo" in (backup / "secrets.json").read_text()
