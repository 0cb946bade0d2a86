"""Tests for the transactions of a hold, with a real Consul server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.session.consul_client.application_lock import application_lock, destroy_session
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.ssh.remote import Remote
from fabfile.storage.volumes.hold import Hold
from fabfile.storage.volumes.model import COMMITTING_RESTORE, Placement
from fabfile.storage.volumes.store import PlacementStore, placement_conflict
from tests.support.consul.real_api import Api, real_consul
from tests.support.hosts.volume_hosts import can_mount, connect, volume_hosts
from tests.support.refusals import refused

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Remote]]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server, volume_hosts(tmp_path_factory.mktemp("hosts")) as hosts:
        api: Any = Api(server)
        with connect(hosts.session.cluster, api) as session:
            yield [session["m1"]]


@pytest.fixture
def hold(servers: list[Remote]) -> Iterator[Hold]:
    """Yield a hold that the primary would not lift, so only the check of the lock can stop its command."""
    store = PlacementStore(KvStore(servers))
    placement = store.write(store.get("data") or Placement("data", "w1"), "w1", None)
    with application_lock(servers, "default", "volume.test", print) as lock:
        hold = Hold(KvStore(servers), lock, [placement], placement_conflict("data"))
        hold.take("w1", command="volume.test", reason="test", is_serving=False)
        yield hold


def test_every_write_checks_the_lock(servers: list[Remote], hold: Hold) -> None:
    held = hold.placements["data"]
    destroy_session(servers, held.session)
    for write in (
        hold.begin_switch,
        hold.lift,
        lambda: hold.make_persistent(COMMITTING_RESTORE),
        lambda: hold.write(held.active_on("w2")),
    ):
        with refused(Refusal.CONCURRENT_CHANGE):
            write()
    assert PlacementStore(KvStore(servers)).get("data") == held


def test_write_survives_a_lost_response(hold: Hold, monkeypatch: pytest.MonkeyPatch) -> None:
    transact = KvStore.transact

    def send_twice(store: KvStore, operations: Any) -> None:
        transact(store, operations)
        transact(store, operations)

    monkeypatch.setattr(KvStore, "transact", send_twice)
    hold.write(hold.placements["data"].active_on("w2"))
    assert (hold.placements["data"].host, hold.placements["data"].hold) == ("w2", None)


def test_persistent_hold_is_not_lifted(servers: list[Remote], hold: Hold) -> None:
    with hold.lifted_afterwards(on_failure=hold.lift):
        hold.make_persistent(COMMITTING_RESTORE)
    assert PlacementStore(KvStore(servers)).all()["data"].hold == COMMITTING_RESTORE


@pytest.mark.parametrize("is_placed", [True, False])
def test_hold_is_withdrawn_if_it_cannot_be_read_back(
    servers: list[Remote], monkeypatch: pytest.MonkeyPatch, is_placed: bool
) -> None:
    store, name, read = PlacementStore(KvStore(servers)), f"placed-{is_placed}", PlacementStore.all
    placement = store.write(Placement(name, "w1"), "w1", None) if is_placed else Placement(name, "w1")

    def fail_once(_: PlacementStore) -> None:
        monkeypatch.setattr(PlacementStore, "all", read)
        raise HostError("m1", "the connection was lost")

    with application_lock(servers, "default", "volume.test", print) as lock:
        hold = Hold(KvStore(servers), lock, [placement], placement_conflict(name))
        monkeypatch.setattr(PlacementStore, "all", fail_once)
        with pytest.raises(HostError):
            hold.take("w1", command="volume.test", reason="test", is_serving=False)
    stored = store.get(name)
    assert (stored and stored.value()) == (placement.value() if is_placed else None)
