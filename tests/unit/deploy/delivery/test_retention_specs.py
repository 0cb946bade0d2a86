"""Tests for the list of versions that hosts retain."""

from __future__ import annotations

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import AssignedRelease, Assignment, ReleaseAssignment
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from nexus_agents.protocol.versions import parse_service_versions
from tests.support.kv_views import kv_view


def spec(revision: str, name: str = "web") -> ServiceSpec:
    return ServiceSpec(name=name, revision=revision, command=("true",))


VALUES = {
    keys.DESIRED_SERVICES: encode(DesiredServices(services={"web": spec("1")})),
    keys.PREVIOUS_VERSIONS.of("web"): encode(spec("2")),
    keys.ROLLOUTS.of("web"): encode(Rollout(revision="1", state=RolloutState.REVERTED, previous=spec("3"))),
    keys.ASSIGNMENTS.of("w1"): encode(Assignment(epoch=1, services={"web": spec("4")})),
    keys.RELEASE_ASSIGNMENTS.of("w1"): encode(
        ReleaseAssignment(epoch=1, releases={"web": AssignedRelease(run_id="r", spec=spec("5"))})
    ),
    keys.APPROVED_VERSIONS + "web": encode(spec("6")),
}


def test_all_versions_of_existing_services_are_needed() -> None:
    needed = parse_service_versions(kv_view({**VALUES, keys.PREVIOUS_VERSIONS.of("removed"): encode(spec("7", "removed"))}))
    assert needed
    assert sorted(version.revision for version in needed.specs) == list("123456")


@pytest.mark.parametrize("key", VALUES)
def test_unreadable_record_makes_the_list_unknown(key: str) -> None:
    assert parse_service_versions(kv_view({**VALUES, key: VALUES[key].replace(b'"true"', b"{}")})) is None


def test_consul_that_lost_its_state_makes_the_list_unknown() -> None:
    assert parse_service_versions(kv_view({})) is None
