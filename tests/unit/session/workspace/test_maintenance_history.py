"""Test the record of exports, rotations and backups that `inv doctor` uses for its reminders."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

from fabfile.session.facts.diagnostics import MaintenanceHistory
from fabfile.session.workspace.maintenance_history import (
    read_maintenance_history,
    record_backup,
    record_export,
    record_rotation,
    try_read_maintenance_history,
)
from fabfile.session.workspace.vault.export import _EXPORTED_FILES
from fabfile.session.workspace.vault.pki import create_authority
from fabfile.session.workspace.vault.store import Vault
from tests.support.samples.cluster import SECRETS


def test_export_is_outdated_once_the_secrets_change(tmp_path: Path) -> None:
    """Without secrets, no export is needed."""
    assert read_maintenance_history(tmp_path).exported_at == 0
    Vault(tmp_path).save(SECRETS)
    assert read_maintenance_history(tmp_path).exported_at is None
    record_export(tmp_path)
    history = read_maintenance_history(tmp_path)
    assert abs((history.exported_at or 0) - time.time()) < 60
    assert not history.export_outdated
    Vault(tmp_path).save(replace(SECRETS, serial=2))
    assert read_maintenance_history(tmp_path).export_outdated


def test_interrupted_rotation_is_detected_from_the_secrets(tmp_path: Path) -> None:
    interrupted = {
        "gossip": replace(SECRETS, gossip_next=SECRETS.gossip),
        "tokens": replace(SECRETS, retired=("an accessor",)),
        "certs": replace(SECRETS, trusted=(*SECRETS.trusted, create_authority("prod").cert)),
    }
    for kind, secrets in {**interrupted, "": SECRETS}.items():
        Vault(tmp_path).save(secrets)
        assert "".join(read_maintenance_history(tmp_path).pending_rotations) == kind


def test_rotation_time_defaults_to_cluster_creation(tmp_path: Path) -> None:
    """The creation time comes from the CA certificate, which is backdated by a day."""
    Vault(tmp_path).save(replace(SECRETS, authority=create_authority("prod")))
    initial = read_maintenance_history(tmp_path).rotated_at
    assert initial.keys() == {"gossip", "tokens", "certs", "mesh"}
    assert len(set(initial.values())) == 1
    record_rotation(tmp_path, "gossip")
    updated = read_maintenance_history(tmp_path).rotated_at
    assert updated["gossip"] > updated["tokens"] == initial["tokens"]


def test_backups_are_recorded_per_volume(tmp_path: Path) -> None:
    """Any volume name works, including one that is also used as a key in the record."""
    Vault(tmp_path).save(SECRETS)
    record_backup(tmp_path, "db")
    record_backup(tmp_path, "copy")
    assert read_maintenance_history(tmp_path).backed_up_at.keys() == {"db", "copy"}


def test_corrupt_history_is_reported_but_does_not_fail_a_backup(tmp_path: Path) -> None:
    Vault(tmp_path).save(SECRETS)
    (tmp_path / "maintenance.json").write_text("[]")
    record_backup(tmp_path, "db")
    history, error = try_read_maintenance_history(tmp_path)
    assert history == MaintenanceHistory(exported_at=0.0)
    assert "maintenance.json cannot be read" in error


def test_history_is_not_exported() -> None:
    """Each operator has their own exports and backups."""
    assert "maintenance.json" not in _EXPORTED_FILES
