"""Test `secrets.rotate mesh` and its placement pause against a fake cluster."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError, MultipleErrors, NexusError
from fabfile.health.services import ServicesHealth
from fabfile.operations.cluster import rotation
from fabfile.operations.hosts import drain
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol.hosts import Pause
from tests.support.samples.cluster import make_cluster

NOW = 1_700_000_000


class FakeCluster:
    """A session and its Consul. `deploys` has the hosts whose key each deploy changed, and whether placement was paused."""

    def __init__(self, directory: Path) -> None:
        self.cluster, self.vault = make_cluster(m1="manager", w1="worker", w2="worker"), Vault(directory)
        self.vault.ensure(self.cluster)
        self.deployed = self.vault.update(lambda secrets: replace(secrets, management="token"))
        self.pause: Pause | None = None
        self.errors, self.dead, self.deploys = list[HostError](), set[str](), list[tuple[list[str], bool]]()
        self.has_quorum, self.fail_at = True, -1

    def probe(self) -> tuple[dict[str, object], list[HostError]]:
        return {}, self.errors

    def read(self, _key: str) -> Pause | None:
        return self.query((), lambda _: self.pause)  # type: ignore[no-any-return]

    def put(self, _key: str, pause: Pause | None) -> None:
        self.pause = self.query((), lambda _: pause)

    def delete(self, key: str) -> None:
        self.put(key, None)

    def query(self, _servers: object, query: Any) -> Any:
        if not self.has_quorum:
            raise HostError("m1", "No cluster leader")
        return query(self)

    def deploy(self) -> None:
        if len(self.deploys) == self.fail_at:
            raise KeyboardInterrupt
        secrets = self.vault.ensure(self.cluster)
        changed = [name for name, node in secrets.mesh.items() if node != self.deployed.mesh[name]]
        self.deploys.append((changed, self.pause is not None))
        self.deployed, self.has_quorum = secrets, True

    def rotate(self) -> None:
        rotation.mesh(self.cluster, self.vault, self.deploy, lambda _: None)


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster(tmp_path)

    def health(_servers: object) -> ServicesHealth:
        return ServicesHealth(primary="m1", paused={"all": "paused"} if fake.pause else {})

    for module in (rotation, drain):
        monkeypatch.setattr(module, "fetch_services_health", health)
    monkeypatch.setattr(drain, "fetch_manager_time", lambda _: NOW)
    session = Mock(cluster=fake.cluster, probe=fake.probe, query=partial(fake.query, []), store=fake)
    monkeypatch.setattr(rotation, "Session", lambda _: nullcontext(session))
    monkeypatch.setattr(rotation, "member_liveness", lambda _: {h.name: h.name not in fake.dead for h in fake.cluster.hosts})
    monkeypatch.setattr(rotation, "SETTLE_TIMEOUT", -1.0)
    return fake


def test_each_deploy_changes_one_key_while_placement_is_paused(fake: FakeCluster) -> None:
    before = fake.deployed
    fake.rotate()
    assert fake.deploys == [([], True), (["m1"], True), (["w1"], True), (["w2"], True)]
    assert fake.pause is None
    assert fake.deployed.serial == before.serial + 2
    assert [node.subnet for node in fake.deployed.mesh.values()] == [node.subnet for node in before.mesh.values()]


@pytest.mark.parametrize("seconds", [60, 86400])
def test_pause_of_operator_is_restored(fake: FakeCluster, seconds: int) -> None:
    fake.pause = own = Pause(since=NOW, until=NOW + seconds, reason="network work")
    fake.rotate()
    assert fake.pause == own


def test_pause_of_killed_run_is_ended(fake: FakeCluster) -> None:
    fake.pause = Pause(since=NOW, until=NOW + 900, reason="secrets.rotate mesh")
    fake.rotate()
    assert fake.pause is None


@pytest.mark.parametrize("has_quorum", [True, False])
def test_rerun_first_deploys_the_saved_key(fake: FakeCluster, has_quorum: bool) -> None:
    fake.fail_at = 2
    with pytest.raises(KeyboardInterrupt):
        fake.rotate()
    assert fake.pause is None
    fake.fail_at, fake.deploys, fake.has_quorum = -1, [], has_quorum
    fake.rotate()
    assert fake.deploys[0] == (["w1"], has_quorum)
    assert [changed for changed, _ in fake.deploys[1:] if changed] == [["m1"], ["w1"], ["w2"]]


def test_unreachable_host_prevents_any_change(fake: FakeCluster) -> None:
    fake.errors = [HostError("w2", "timed out")]
    with pytest.raises(MultipleErrors):
        fake.rotate()
    assert (fake.deploys, fake.vault.load()) == ([], fake.deployed)


def test_no_key_changes_while_a_member_is_down(fake: FakeCluster) -> None:
    fake.dead = {"w2"}
    with pytest.raises(NexusError, match="w2"):
        fake.rotate()
    assert (fake.deploys, fake.vault.load()) == ([([], False)], fake.deployed)


def test_single_host_needs_no_pause(fake: FakeCluster) -> None:
    fake.cluster = make_cluster(m1="manager worker")
    fake.rotate()
    assert fake.deploys == [(["m1"], False)]
