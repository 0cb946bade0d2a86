"""Test against a real Consul that an operator with outdated secrets cannot change the cluster."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.consul_client import secrets_version
from fabfile.consul_client.secrets_version import check_vault_current, record_secrets_version
from fabfile.ssh.remote import Remote
from fabfile.workspace.vault.service_secrets import set_secret
from fabfile.workspace.vault.store import Vault
from fabfile.workspace.vault.sync import sync_secrets
from tests.sim.consul_model.backends import RealConsul, consul_binary
from tests.support.consul.local_manager import LocalManager
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER

PASSPHRASE = "correct horse battery staple"


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    server = RealConsul(consul_binary(tmp_path_factory.mktemp("program")), tmp_path_factory.mktemp("consul"))
    yield server
    server.stop()


@pytest.mark.slow
def test_outdated_vault_is_refused_until_synced(consul: RealConsul, tmp_path: Path) -> None:
    """This includes a vault with changes of its own. The check passes if no server responds."""
    ann, bo = (
        replace(CLUSTER, source=tmp_path / "hosts.yml", state=tmp_path / operator / "prod") for operator in ("ann", "bo")
    )
    m1 = LocalManager(ann, consul.port)
    servers = [cast(Remote, m1)]

    def deploy(operator: Cluster) -> None:
        check_vault_current(servers, operator)
        record_secrets_version(servers, operator)

    set_secret(ann, "A", "a", 1)
    deploy(ann)
    sync_secrets(ann, PASSPHRASE)
    sync_secrets(bo, PASSPHRASE)
    deploy(bo)
    set_secret(ann, "A", "a2", 2)
    deploy(ann)
    set_secret(bo, "B", "b", 3)
    with refused(Refusal.SECRETS_OUTDATED) as caught:
        deploy(bo)
    assert "commit prod.secrets.age; here: pull, then inv secrets.sync" in caught.value.hint
    assert "inv deploy --adopt" in caught.value.hint
    m1.down = True
    check_vault_current(servers, bo)
    m1.down = False
    sync_secrets(ann, PASSPHRASE)
    sync_secrets(bo, PASSPHRASE)
    deploy(bo)
    with refused(Refusal.SECRETS_OUTDATED):
        deploy(ann)
    sync_secrets(ann, PASSPHRASE)
    deploy(ann)
    assert Vault(ann.state).load() == Vault(bo.state).load()


def test_concurrent_deploy_during_the_prompt_is_detected(
    consul: RealConsul, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the other operator, whose secrets the cluster now uses, would be locked out."""
    ann, bo = (
        replace(CLUSTER, source=tmp_path / "hosts.yml", state=tmp_path / operator / "late") for operator in ("ann", "bo")
    )
    servers = [cast(Remote, LocalManager(ann, consul.port))]
    for operator in (ann, bo):
        set_secret(operator, "A", "a", 1)
    record_secrets_version(servers, bo)  # as `deploy --adopt` does
    check_vault_current(servers, bo)
    record_secrets_version(servers, ann)
    with refused(Refusal.SECRETS_OUTDATED) as caught:
        record_secrets_version(servers, bo, force=False)
    assert "if this directory is an older copy" in caught.value.hint, "both vaults belong to the same user and machine"
    monkeypatch.setattr(secrets_version, "operator_name", lambda: "bo@pc")
    with refused(Refusal.SECRETS_OUTDATED) as caught:
        check_vault_current(servers, bo)
    assert "on that machine: inv secrets.export FILE" in caught.value.hint
    check_vault_current(servers, ann)
