"""Tests that only the owner writes to the repositories, with a real Consul, restic and repository server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path

import pytest

from nexus_agents.backups import write_gate
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.manager.agent import DestinationLoop
from nexus_agents.backups.manager.key_service import KeyServer
from nexus_agents.backups.manager.takeovers import TakeoverCheck
from nexus_agents.backups.restic import Restic
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import CONSUL, FailureReason, ManagerSecrets
from nexus_agents.protocol.ownership import ORIGINAL, Ownership, OwnershipState
from tests.support.polling import wait_for

from .test_agent import LOCAL, Cluster

pytestmark = [pytest.mark.linux, pytest.mark.slow]
RECOVERED = Ownership(state=OwnershipState.RECOVERED)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path)


def test_a_recovered_cluster_only_reads(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "token").write_text(cluster._create_token("backup"))
    (tmp_path / "backup.json").write_text(json.dumps({"token": str(tmp_path / "token"), "consul": cluster.settings.consul}))
    monkeypatch.setattr(write_gate, "SETTINGS_FILES", (tmp_path / "backup.json",))
    cluster.check()
    cluster.back_up()
    before = {path: path.stat().st_mtime_ns for path in cluster.storage.rglob("*")}

    cluster.put(keys.OWNERSHIP, RECOVERED)
    assert not DestinationLoop(cluster.client, "near", keyring=cluster.keyring, settings=cluster.settings).step()
    for command in ("init", "unlock", "prune", "forget latest", "check", "repair index", "copy", "backup --no-lock --stdin"):
        with pytest.raises(BackupError) as error:
            cluster.restic().run(*command.split())
        assert error.value.reason is FailureReason.NOT_OWNER
    cluster.restic().restore(cluster.restic().snapshots()[0].id, tmp_path / "restored")
    assert (tmp_path / "restored/stdin").read_text()
    assert {path: path.stat().st_mtime_ns for path in cluster.storage.rglob("*")} == before


def test_a_former_owner_steps_down_and_grants_no_key(cluster: Cluster) -> None:
    Restic(cluster.keyring.credentials("near", CONSUL, admin=True), binary=cluster.settings.restic).run("init")
    takeovers = TakeoverCheck(cluster.client, cluster.keyring, cluster.settings, shared=["near"])
    secrets = ManagerSecrets(keyring=cluster.keyring, worker_tokens={"w1": "token"})
    with KeyServer(LOCAL, 0, cluster.client, secrets, takeovers) as server:
        cluster.put(keys.OWNERSHIP, Ownership(state=OwnershipState.OWNER, generation=7))
        assert server.answer("token", LOCAL, "data")[0] is HTTPStatus.OK
        wait_for(cluster.restic(CONSUL).snapshots)

        cluster.put(keys.OWNERSHIP, ORIGINAL)
        wait_for(lambda: server.answer("token", LOCAL, "data")[0] is HTTPStatus.FORBIDDEN)
    assert cluster.state.values.ownership() == Ownership(state=OwnershipState.SUPERSEDED, generation=7)
    assert [snapshot.kind for snapshot in cluster.restic(CONSUL).snapshots()] == [None]
