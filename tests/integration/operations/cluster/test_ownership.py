"""Tests for ownership and the origin of snapshots, with real Consul servers and their snapshots."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import NexusError
from fabfile.common.refusals import Refusal
from fabfile.operations.cluster.restore_plan import build_restore_archive
from fabfile.session.consul_client import snapshots
from fabfile.session.consul_client.acl_sync import sync_acls
from fabfile.session.consul_client.api import Consul
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.ownership import read_ownership, require_owner, write_ownership
from fabfile.session.consul_client.snapshot_format import parse_snapshot
from fabfile.session.context import Session
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol import keys
from nexus_agents.protocol.ownership import OwnershipState
from tests.support.consul.real_api import Api, real_consul
from tests.support.refusals import refused
from tests.support.samples.cluster import make_cluster

pytestmark = pytest.mark.slow


class Site:
    """A new Consul after its first ACL sync. All sites have the same cluster name."""

    def __init__(self, stack: ExitStack, directory: Path, secrets_of: Site | None = None) -> None:
        directory.mkdir()
        self.state: Path = directory / "state"
        if secrets_of:
            shutil.copytree(secrets_of.state, self.state)
        self.cluster = replace(make_cluster(m1="manager"), state=self.state)
        self.server: Any = Session(self.cluster)["m1"]
        self.server.http = Api(stack.enter_context(real_consul(directory, acl={"enabled": True, "default_policy": "allow"})))
        self.sync()

    def sync(self) -> None:
        self.secrets = sync_acls([self.server], self.cluster, Vault(self.state).ensure(self.cluster))

    def snapshot(self) -> bytes:
        return snapshots.take_snapshot([self.server])

    def restore(self, content: bytes) -> OwnershipState:
        old = snapshots.open_own_snapshot(self.secrets, content, "file")
        snapshots.restore_snapshot(self.server, build_restore_archive(parse_snapshot(self.snapshot()), old, {}))
        self.sync()
        return read_ownership(KvStore([self.server])).state

    def delete_keys(self) -> None:
        Consul(self.server).kv.delete(keys.ROOT, recurse=True)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def test_a_restore_neither_grants_nor_removes_ownership(stack: ExitStack, tmp_path: Path) -> None:
    production = Site(stack, tmp_path / "production")
    rehearsal = Site(stack, tmp_path / "rehearsal", secrets_of=production)
    recovered = read_ownership(KvStore([rehearsal.server]))
    assert recovered.state is OwnershipState.RECOVERED
    require_owner(KvStore([production.server]))
    with refused(Refusal.NOT_OWNER):
        require_owner(KvStore([rehearsal.server]))
    of_production, of_rehearsal = production.snapshot(), rehearsal.snapshot()
    assert rehearsal.restore(of_production) is OwnershipState.RECOVERED
    assert production.restore(of_rehearsal) is OwnershipState.OWNER

    for site, state in ((production, OwnershipState.OWNER), (rehearsal, OwnershipState.RECOVERED)):
        site.delete_keys()
        assert site.restore(of_production) is state

    owner = replace(recovered, state=OwnershipState.OWNER, generation=5)
    write_ownership(KvStore([rehearsal.server]), owner)
    rehearsal.restore(of_rehearsal)
    assert read_ownership(KvStore([rehearsal.server])) == owner


def test_another_clusters_snapshot_is_refused(stack: ExitStack, tmp_path: Path) -> None:
    own, other = Site(stack, tmp_path / "own"), Site(stack, tmp_path / "other")
    plain = other.snapshot()
    other.delete_keys()
    for content in (plain, other.snapshot()):
        # A file that was copied to a manager is encrypted with this cluster's key when it is fetched.
        for file in (content, snapshots.encrypt_snapshot(own.secrets, content)):
            with refused(Refusal.OTHER_CLUSTER):
                own.restore(file)
    own.delete_keys()
    snapshots.open_own_snapshot(own.secrets, own.snapshot(), "file")
    with pytest.raises(NexusError, match="cannot be decrypted"):
        own.restore(snapshots.encrypt_snapshot(other.secrets, plain))


def test_a_snapshot_of_the_previous_format_is_refused(stack: ExitStack, tmp_path: Path) -> None:
    site = Site(stack, tmp_path / "own")
    Consul(site.server).request("PUT", "/v1/kv/nexus/wanted/hosts", {"m1": {}})
    with refused(Refusal.CLUSTER_FORMAT):
        site.restore(snapshots.encrypt_snapshot(site.secrets, site.snapshot()))
