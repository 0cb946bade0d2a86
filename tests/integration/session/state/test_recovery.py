"""Recover the state with the recovery key, from what the backup agent has uploaded with a real restic."""

from __future__ import annotations

import os
import shutil
import time
from dataclasses import replace

import pytest

from fabfile.session.state.operations import ClusterVault
from fabfile.session.workspace.vault.backups import backup_master_key
from fabfile.session.workspace.vault.service_secrets import set_secret
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.backups.manager import cluster_state
from nexus_agents.backups.restic import Restic
from nexus_agents.protocol.backups import CONSUL, Credentials, ManagerSettings, repository_password
from tests.integration.session.state.conftest import MANAGERS, Site
from tests.support.cli_types import RunCli
from tests.support.restic import restic_binary

LOGIN = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
BUCKET = "backups: {offsite: {s3: 'https://s3.example.org/bucket', access_key: A, secret_key: B}}\n"


@pytest.mark.slow
def test_recovery_key_restores_the_newest_state(site: Site, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    ann, repository, key = site.operator("ann", settings=BUCKET), site.root / "repository", site.root / "prod.key"
    site.deploy(ann)
    secrets = ClusterVault(ann).update(lambda current: replace(current, management="token"))
    ann.source.write_text(ann.text)
    monkeypatch.chdir(ann.source.parent)
    code, out, err = run_cli("secrets.export", str(key), "--recovery-key")
    assert (code, str(secrets.snapshots) in out + err, key.stat().st_mode & 0o777) == (0, False, 0o600)

    password = repository_password(backup_master_key(secrets), CONSUL)
    restic = Restic(Credentials(destination="offsite", url=str(repository), password=password), binary=str(restic_binary()))
    restic.run("init")
    site.down = {"m1"}
    time.sleep(1)  # labels have whole seconds
    set_secret(ann, "LATER", "plain text", 1, vault=ClusterVault(ann))
    for primary in ("m2", "m3", "m1"):  # m3 has the same version as m2, and m1 an older one
        sealed = site.file(primary).parent / "sealed/cluster-state"
        assert b"plain text" not in sealed.read_bytes()
        settings = ManagerSettings(host=primary, address="", secrets="", snapshot_token="", sealed_state=str(sealed))
        cluster_state.upload(restic, settings, restic.snapshots())
    assert len(restic.snapshots()) == 2

    expected, site.down = Vault(ann.state).load(), set(MANAGERS)
    shutil.rmtree(ann.state)
    monkeypatch.delenv(LOGIN[0], raising=False)
    assert "AWS_ACCESS_KEY_ID is not set" in run_cli("secrets.import", str(key))[2]
    wrapper = site.root / "restic"  # reads the directory in place of the bucket
    wrapper.write_text(f'#!/bin/sh\nRESTIC_REPOSITORY={repository} exec {restic_binary()} "$@"\n')
    wrapper.chmod(0o755)
    for name, value in {"PATH": f"{site.root}:{os.environ['PATH']}", **dict.fromkeys(LOGIN, "x")}.items():
        monkeypatch.setenv(name, value)
    assert run_cli("secrets.import", str(key))[0] == 0
    assert Vault(ann.state).load() == expected
