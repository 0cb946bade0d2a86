"""Tests that a revert does not reopen a published port."""

from __future__ import annotations

import pytest

from nexus_agents.orchestrator.rollouts.versions import network_specs
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from tests.support.samples.access import VPN, site


def spec(image: str, publish: list[object]) -> ServiceSpec:
    return site(web={"image": image, "publish": publish}).service("web").spec()


@pytest.mark.parametrize(
    ("before", "desired", "reverted"),
    [
        (["81:80"], [], []),
        (["81:80", 82], [82], [82]),
        (["81:80"], ["82:80"], ["81:80"]),
        (["81:80"], ["127.0.0.1:81:90"], ["127.0.0.1:81:80"]),
        ([81], [{"port": 81, "allow_from": VPN}], [{"port": 81, "allow_from": VPN}]),
        ([81], [{"port": 82, "allow_from": VPN}], [{"port": 81, "allow_from": VPN}]),
        ([{"port": 81, "allow_from": VPN}], [81], [{"port": 81, "allow_from": VPN}]),
    ],
)
def test_revert_keeps_a_port_closed(before: list[object], desired: list[object], reverted: list[object]) -> None:
    new = spec("new", desired)
    record = Rollout(revision=new.revision, previous=spec("old", before), state=RolloutState.REVERTED)
    running = network_specs(DesiredServices(services={"web": new}), {"web": record}, {}, {}).services["web"]
    assert running.ports == spec("old", reverted).ports
