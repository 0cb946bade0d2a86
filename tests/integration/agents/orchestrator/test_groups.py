"""Test groups of members, with the primary's loop and a real Consul server."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.common.runtime import now, wall_time
from nexus_agents.orchestrator.placement.members import READINESS_GRACE
from nexus_agents.protocol import keys
from nexus_agents.protocol.hosts import Pause
from nexus_agents.protocol.reports import WorkerReport
from nexus_agents.protocol.rollouts import RestartRequest
from nexus_agents.protocol.spec import CheckKind, Group, HealthCheck, Replicas, ServiceSpec, VolumeMount
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement
from nexus_agents.worker.health.checks import build_check
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_dependencies import API, report, running_releases, start, updated, versions
from tests.integration.agents.orchestrator.test_network import Primary, service
from tests.support.kv_views import read_json
from tests.support.messages import make_instance_report

server, primary = test_network.server, test_network.primary
DATA = (VolumeMount(source="data", target="/data"),)
SINGLE = service("db", revision="s1", volumes=DATA, in_place=True)


def in_group(name: str, number: int) -> ServiceSpec:
    check, group = HealthCheck(kind=CheckKind.HTTP, readiness_only=True), Group(name="db", member=number, generation=7)
    spec = service(name, revision="r1", check=check, group=group, volumes=DATA if number else (), labels={"host": "m1"})
    return replace(spec, replicas=Replicas(all=True))


PROXY, MEMBERS = in_group("db", 0), [in_group(f"db-{number}", number) for number in (1, 2, 3)]


def revisions(primary: Primary) -> str:
    assigned = primary.assigned()
    return " ".join(assigned[member.name].revision if member.name in assigned else "--" for member in MEMBERS)


def report_all(primary: Primary, *, passing: bool) -> None:
    """Report on the current assignment, with its version."""
    index, stored = read_json(primary.consul, keys.ASSIGNMENTS.of("m1"))
    assigned = primary.assigned().items()
    instances = {n: make_instance_report(revision=s.revision, address=s.address, passing=passing) for n, s in assigned}
    primary.put(keys.REPORTS.of("m1"), WorkerReport(epoch=stored["epoch"], index=index, services=instances))
    primary.run()


def test_nothing_reverts_across_generations(primary: Primary) -> None:
    start(primary, replace(SINGLE, revision="s0"))
    start(primary, SINGLE)  # its rollout is still monitored
    primary.deploy(PROXY, *MEMBERS)
    assert [revision for revision, _, draining in primary.endpoints("db") if not draining] == ["r1"]
    report(primary, crashing="db:r1")
    assert versions(primary) == {"db:r1", "db-1:r1", "db-2:r1", "db-3:r1"}
    report(primary)
    primary.deploy(SINGLE)
    report(primary, crashing="db:s1")
    assert versions(primary) == {"db:s1"}


def test_waiting_version_does_not_fall_back_to_another_generation(primary: Primary) -> None:
    start(primary, replace(SINGLE, exclusive=True))
    primary.deploy(replace(PROXY, depends_on=("slow",)), service("slow", revision="r1"))
    assert versions(primary) == {"slow:r1"}


def test_old_generation_leaves_a_paused_host(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    primary.put(keys.PAUSES.of("m1"), Pause(until=wall_time() + 600))
    primary.deploy(SINGLE)
    assert versions(primary) == set()
    assert all(draining for name in ("db", "db-1") for *_, draining in primary.endpoints(name))


def test_hold_unassigns_all_members(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    primary.put(keys.VOLUMES.of("data"), VolumePlacement(host="m1", hold=VolumeHold(reason="restoring")))
    primary.run()
    assert versions(primary) == {"db:r1"}
    primary.put(keys.VOLUMES.of("data"), VolumePlacement(host="m1"))
    report(primary)
    assert revisions(primary) == "r1 r1 r1"


def test_update_takes_turns_through_failovers(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    primary.deploy(PROXY, *updated(*MEMBERS))
    for expected in ("r2 r1 r1", "r2 r2 r1", "r2 r2 r2"):
        primary.fail_over()
        primary.run()
        assert revisions(primary) == expected
        report_all(primary, passing=True)


def test_members_without_a_leader_are_updated_late_and_not_reverted(
    primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(primary, PROXY, *MEMBERS)
    primary.deploy(PROXY, *updated(*MEMBERS))
    report_all(primary, passing=False)
    assert revisions(primary) == "r2 r1 r1"
    monkeypatch.setattr("nexus_agents.orchestrator.primary.now", lambda: now() + 10 * READINESS_GRACE)
    primary.run()
    assert revisions(primary) == "r2 r2 r2"


def test_report_from_before_a_canceled_update_proves_nothing(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    report_all(primary, passing=True)
    primary.deploy(PROXY, *updated(*MEMBERS))
    primary.deploy(PROXY, MEMBERS[0], *updated(*MEMBERS[1:]))
    assert revisions(primary) == "r1 r1 r1"
    report_all(primary, passing=True)
    assert revisions(primary) == "r1 r2 r1"


def test_members_revert_together_and_in_turn(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    primary.deploy(PROXY, *updated(*MEMBERS))
    report(primary)
    report(primary, crashing="db-2:r2")
    assert revisions(primary) == "r2 r1 r1"
    for _ in MEMBERS:
        report(primary)
        assert revisions(primary) == "r1 r1 r1"
    primary.add_worker()
    primary.deploy(PROXY, *updated(*MEMBERS[:2], replace(MEMBERS[2], labels={"host": "w2"})))
    report(primary)
    assert primary.assigned("w2")["db-3"].revision == "r1"


def test_vacancy_blocks_only_the_members(primary: Primary) -> None:
    specs = (PROXY, *MEMBERS[:2], replace(MEMBERS[2], labels={}, replicas=Replicas(min=0, max=0)), API)
    start(primary, *specs)
    start(primary, *updated(*specs))
    assert versions(primary) == {"db:r2", "db-1:r1", "db-2:r1", "api:r2"}
    assert list(primary.get(keys.BLOCKED_SERVICES)) == ["db-1", "db-2"]


MIGRATING = replace(API, release=("migrate",))


def test_release_command_waits_until_the_last_member_is_updated(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS, MIGRATING)
    primary.deploy(PROXY, *updated(*MEMBERS, MIGRATING))
    for expected in ("r2 r1 r1", "r2 r2 r1", "r2 r2 r2"):
        assert (revisions(primary), running_releases(primary)) == (expected, [])
        report(primary)
    assert running_releases(primary) == ["api"]


def test_release_command_does_not_wait_for_a_vacancy(primary: Primary) -> None:
    specs = (*MEMBERS[:2], replace(MEMBERS[2], labels={}, replicas=Replicas(min=0, max=0)), MIGRATING)
    start(primary, PROXY, *specs)
    primary.deploy(PROXY, *updated(*specs))
    assert running_releases(primary) == ["api"]


def test_release_command_does_not_wait_for_a_reverted_update(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS, MIGRATING)
    primary.deploy(PROXY, *updated(*MEMBERS, MIGRATING))
    report(primary, crashing="db-1:r2")
    report(primary)
    assert running_releases(primary) == ["api"]


def test_release_command_waits_only_briefly_for_a_failing_member(primary: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    start(primary, PROXY, *MEMBERS, MIGRATING)
    report(primary, crashing="db-1:r1")
    primary.deploy(PROXY, *MEMBERS, *updated(MIGRATING))
    monkeypatch.setattr("nexus_agents.orchestrator.primary.now", lambda: now() + 2 * READINESS_GRACE)
    primary.run()
    assert running_releases(primary) == ["api"]


def test_restarts_take_turns(primary: Primary) -> None:
    start(primary, PROXY, *MEMBERS)
    for member in MEMBERS:
        primary.put(keys.RESTART_REQUESTS.of(member.name), RestartRequest(id="a"))
    primary.run()
    for expected in ("-- r1 r1", "r1 r1 r1", "r1 -- r1", "r1 r1 r1", "r1 r1 --", "r1 r1 r1"):
        assert revisions(primary) == expected
        report(primary)
    assert {primary.assigned()[member.name].restart_id for member in MEMBERS} == {"a"}
    assert not primary.view.restart_requests()


def test_check_can_use_another_port() -> None:
    spec = replace(PROXY, address="198.19.1.2", target_port=5432, check=replace(PROXY.check, port=8009))
    target = build_check(spec, "198.19.1.1").target
    assert target
    assert target.port == 8009
