"""Test the service commands on a group of members, with the primary's loop and a real Consul server."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count

import pytest

from fabfile.common.errors import HostError, InputError
from fabfile.config.model.application import application_in
from fabfile.config.model.service import Published
from fabfile.config.model.versions import find_rollback_blocker
from fabfile.deploy.publish import ApplicationChange, plan_writes
from fabfile.health.services import maintenance_lines
from fabfile.operations.hosts.maintenance.checks import healthy_revisions
from fabfile.operations.services.changes import whole_service, with_replicas
from fabfile.operations.services.restart import RestartState, follow_members, parse_restart_state
from fabfile.session.consul_client.kv import Put
from nexus_agents.protocol import keys
from nexus_agents.protocol.hosts import Drain, OperatorRequest
from nexus_agents.protocol.rollouts import RestartRequest
from nexus_agents.protocol.spec import Replicas, ServiceSpec
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_dependencies import report, start
from tests.integration.agents.orchestrator.test_groups import MEMBERS, PROXY, SINGLE, revisions
from tests.integration.agents.orchestrator.test_network import Primary
from tests.support.consul.kv_entries import from_api
from tests.support.kv_views import kv_view

server, primary = test_network.server, test_network.primary
APPLICATION = application_in(Published(services={spec.name: spec for spec in (PROXY, *MEMBERS)}), PROXY.app)


def read(primary: Primary, name: str) -> RestartState:
    entries, checks = (primary.consul.get(path)[1] for path in ("/v1/kv/?recurse", "/v1/health/state/any"))
    return parse_restart_state(name, kv_view(from_api(entries)), checks)


def restart(primary: Primary, *names: str) -> list[str]:
    def readings() -> Iterator[list[RestartState]]:
        while True:
            yield [read(primary, name) for name in names]
            report(primary)

    for name in names:
        primary.put(keys.RESTART_REQUESTS.of(name), RestartRequest(id="a"))
    lines: list[str] = []
    follow_members(readings(), lines.append, count(step=10.0).__next__)
    return lines


def test_restart_follows_each_member(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    assert read(primary, "db-2").members == ["db-2"]
    assert len(restart(primary, *read(primary, "db").members)) == 3
    assert {primary.assigned()[member.name].restart_id for member in MEMBERS} == {"a"}


def test_blocked_restart_names_the_missing_member(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS[:2], replace(MEMBERS[2], labels={}, replicas=Replicas(min=0, max=0)))
    with pytest.raises(HostError, match="db-3"):
        restart(primary, "db-1", "db-2")
    assert revisions(primary) == "r1 r1 --"


def test_stop_covers_all_members_and_is_listed_once(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    for name in whole_service(APPLICATION, "db", "stop"):
        primary.put(keys.STOPS + name, OperatorRequest())
    primary.run()
    state = read(primary, "db-1")
    assert (primary.assigned(), state.service.is_stopped, len(maintenance_lines(state.health))) == ({}, True, 1)
    with pytest.raises(InputError, match="member of db"):
        whole_service(APPLICATION, "db-1", "stop")


def test_new_members_of_a_stopped_service_are_stopped() -> None:
    published = Published(services={"db": SINGLE}, stops={"db": OperatorRequest()})
    change = ApplicationChange(before=application_in(published, SINGLE.app), after=APPLICATION)
    assert Put(keys.STOPS + "db-3", OperatorRequest()) in plan_writes(published, {}, change, 0)


def test_rolling_maintenance_awaits_a_member_that_is_not_assigned_again_yet(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    primary.put(keys.DRAINS.of("m1"), Drain())
    primary.run()
    primary.consul.transact([{"Verb": "delete", "Key": keys.DRAINS.of("m1")}])
    assert list(healthy_revisions(read(primary, "db").health.services)) == ["db", "db-2", "db-3"]


@pytest.mark.parametrize("spec", [SINGLE, PROXY, MEMBERS[0]])
def test_database_is_not_scaled(spec: ServiceSpec) -> None:
    with pytest.raises(InputError, match="database"):
        with_replicas(replace(spec, engine="postgres"), 1)


def test_rollback_crosses_no_adoption_or_generation() -> None:
    assert find_rollback_blocker(replace(SINGLE, engine="postgres"), SINGLE)
    assert find_rollback_blocker(SINGLE, replace(SINGLE, group=PROXY.group))
