"""Test setting and unsetting service secrets in the vault."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.export import export_state, import_state
from fabfile.session.workspace.vault.service_secrets import load_service_secrets, set_secret, unset_secret
from fabfile.session.workspace.vault.store import Vault
from tests.support.refusals import refused
from tests.support.samples.cluster import make_cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return replace(make_cluster(m1="manager", w1="worker"), state=tmp_path / "ops" / "prod")


def test_set_and_unset_count_changes_and_preserve_other_secrets(cluster: Cluster) -> None:
    """The digest key must stay the same, or every deploy would restart all services."""
    vault = Vault(cluster.state)
    before = vault.ensure(cluster)
    assert set_secret(cluster, "DB", "a\n'ü'", 5)
    key = load_service_secrets(cluster).key
    assert len(bytes.fromhex(key)) == 32
    assert not set_secret(cluster, "DB", "a\n'ü'", 6)
    assert set_secret(cluster, "KEY", "x", 7)
    stored = load_service_secrets(cluster)
    assert {n: (s.value, s.at, s.change) for n, s in stored.values.items()} == {"DB": ("a\n'ü'", 5, 1), "KEY": ("x", 7, 2)}
    assert unset_secret(cluster, "DB")
    assert not unset_secret(cluster, "DB")
    remaining = load_service_secrets(cluster)
    assert (list(remaining.values), remaining.changes, remaining.key) == (["KEY"], 3, key)
    after = vault.load()
    assert after
    assert replace(after, services=None) == before
    assert vault.path.stat().st_mode & 0o777 == 0o600
    assert "a\\n" not in repr(stored)


def test_secret_can_be_set_before_the_first_deploy(cluster: Cluster) -> None:
    """This also creates a cluster ID, by which a deploy distinguishes a new cluster from a lost state directory."""
    assert not unset_secret(cluster, "DB")
    assert not cluster.state.exists()
    set_secret(cluster, "DB", "x", 1)
    assert StateDirectory(cluster.state).cluster_id
    assert Vault(cluster.state).ensure(cluster).services == load_service_secrets(cluster)


def test_lost_secrets_are_not_regenerated(cluster: Cluster) -> None:
    """The running cluster would reject new ones."""
    StateDirectory(cluster.state).ensure_cluster_id()
    with refused(Refusal.SECRETS_MISSING):
        set_secret(cluster, "DB", "x", 1)
    assert Vault(cluster.state).load() is None


@pytest.mark.slow
def test_service_secrets_are_exported_and_imported(cluster: Cluster, tmp_path: Path) -> None:
    set_secret(cluster, "DB", "x", 1)
    (tmp_path / "copy.age").write_bytes(export_state(cluster.state, "long enough"))
    other = replace(cluster, state=tmp_path / "second" / "prod")
    import_state(tmp_path / "copy.age", other.state, "long enough", replace=False)
    assert load_service_secrets(other) == load_service_secrets(cluster)
