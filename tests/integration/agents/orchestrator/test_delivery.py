"""The hosts' needs, and their effect on placement, `status` and the alerts.

These cases need a real Consul server. The others are in tests/unit.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from nexus_agents.common.consul import ConsulError
from nexus_agents.orchestrator.delivery import (
    NeedsPublisher,
)
from nexus_agents.protocol import keys
from nexus_agents.protocol.standby import StandbyRecord
from tests.integration.agents.orchestrator.test_network import HOSTS, Primary
from tests.sim.consul_model.backends import RealConsul
from tests.support.consul.real_api import real_consul
from tests.unit.agents.orchestrator.test_delivery import BOXED, NEW


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as started:
        yield started


@pytest.fixture
def primary(server: RealConsul, tmp_path: Path) -> Primary:
    server.call("DELETE", "/v1/kv/?recurse")
    started = Primary(server, tmp_path)
    started.add_worker()
    return started


def publisher_of(primary: Primary) -> NeedsPublisher:
    return NeedsPublisher(primary.consul, primary.lock, lambda: None, lambda _: None)


def test_records_follow_the_hosts_and_are_rewritten_after_a_restore(primary: Primary) -> None:
    primary.deploy(NEW)
    publisher = publisher_of(primary)
    publisher.sync()
    before = primary.get(keys.DELIVERY_NEEDS.of("m1"))
    [own], [other] = before["artifacts"], primary.get(keys.DELIVERY_NEEDS.of("w2"))["artifacts"]
    assert (own["peers"], other["peers"], own["ticket"]) == (["w2"], ["m1"], other["ticket"])
    assert primary.get(keys.DELIVERY_NEEDS.of("lb")) is None
    publisher_of(primary).sync()
    assert primary.get(keys.DELIVERY_NEEDS.of("m1")) == before
    primary.server.call("DELETE", f"/v1/kv/{keys.DELIVERY}?recurse")
    publisher.sync()
    assert primary.get(keys.DELIVERY_NEEDS.of("w2"))
    primary.put(keys.DESIRED_HOSTS, HOSTS)
    publisher.sync()
    assert primary.get(keys.DELIVERY_NEEDS.of("w2")) is None
    assert "peers" not in primary.get(keys.DELIVERY_NEEDS.of("m1"))["artifacts"][0]


def test_need_for_a_registry_image_follows_the_standby(primary: Primary) -> None:
    primary.deploy(BOXED)
    publisher = publisher_of(primary)
    for active, standby in (("m1", "w2"), ("w2", "m1")):
        primary.put(keys.STANDBY_RECORDS.of("default"), StandbyRecord(active=active, standby=standby, volumes=("data",)))
        publisher.sync()
        [entry] = primary.get(keys.DELIVERY_NEEDS.of(standby))["artifacts"]
        assert (entry["artifact"]["name"], primary.get(keys.DELIVERY_NEEDS.of(active))) == (BOXED.image, None)


def test_former_primary_cannot_write_records(primary: Primary) -> None:
    primary.deploy(NEW)
    primary.put(keys.EPOCH, 99)
    with pytest.raises(ConsulError):
        publisher_of(primary).sync()
    assert primary.get(keys.DELIVERY_NEEDS.of("m1")) is None


@pytest.mark.parametrize(("lacking", "chosen"), [(["m1"], "w2"), (["w2"], "m1"), (["m1", "w2"], "m1")])
def test_placement_prefers_a_worker_that_has_the_version(primary: Primary, lacking: list[str], chosen: str) -> None:
    primary.loop.artifact_waits.set_lacking({("web", host): True for host in lacking})
    primary.deploy(NEW)
    assert list(primary.assigned(chosen)) == ["web"]
