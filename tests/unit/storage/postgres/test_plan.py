"""Which hosts a database's members get, and which copy of its data continues."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.postgres import Layout, find_databases
from fabfile.config.model.service import Published, Services, desired_services
from fabfile.config.placement.capacity import Workload
from fabfile.deploy.delivery.plan import catalog_of
from fabfile.deploy.plan_file import _spec_input
from fabfile.health.postgres.model import Member, MemberStatus, Role
from fabfile.operations.hosts.checks import Removal, check_member_architecture
from fabfile.storage.postgres.expand import with_layouts
from fabfile.storage.postgres.plan import (
    DatabasePlan,
    DatabaseState,
    Transition,
    Workers,
    check_members_can_leave,
    check_members_can_update,
    check_version,
    plan_database,
)
from fabfile.storage.volumes.postgres import Copy, Disk
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.delivery import ArtifactKind, list_needs
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.volumes import VolumePlacement
from tests.support.refusals import refused
from tests.unit.config.test_backups import BOTH, services
from tests.unit.storage.volumes.test_risks import risks, stored

NOW, LAYOUT = 100, Layout(50, ("w1", "w2", "w3"))
PLAIN = Copy(frozenset({"17"}))
COPIES = {f"w{n}": replace(PLAIN, generation=50, member=f"db-{n}") for n in (1, 2, 3)}
LEADER, STANDBY = MemberStatus(role=Role.LEADER, is_ready=True), MemberStatus(role=Role.STANDBY, is_ready=True)


def database(layout: Layout | None = None, name: str = "db", **settings: Any) -> Services:
    return with_layouts(services(**{name: {"postgres": 17, **settings}}), {name: layout} if layout else {})


def workers(names: str = "w1 w2 w3", *, down: str = "", arm: str = "", full: str = "", ssd: str = "") -> Workers:
    worker = ClusterHost(address="10.77.0.1", roles=("worker",))
    hosts = {
        name: replace(
            worker, architecture="arm64" if name in arm else "amd64", labels={"disk": "ssd"} if name in ssd else {}
        )
        for name in names.split()
    }
    return Workers(hosts=hosts, free_mb={name: 0 if name in full else 4096 for name in hosts if name not in down})


def deployed(layout: Layout | None, *statuses: MemberStatus | None, **changes: Any) -> DatabaseState:
    found = find_databases(desired_services(database(layout)).services.values())["db"]
    members, copies = tuple(map(Member, found.members, statuses, strict=False)), COPIES if layout else {"w2": PLAIN}
    return replace(DatabaseState(deployed=found, placed="w2", copies=copies, members=members), **changes)


def plan(members: int, state: DatabaseState, available: Workers | None = None, **changes: Any) -> DatabasePlan:
    return plan_database(replace(database().service("db"), **changes), members, state, available or workers(), NOW)


def test_new_database_is_created_on_one_of_three_workers() -> None:
    result = plan(3, DatabaseState())
    assert (result.transition, result.layout, result.source) == (Transition.CREATE, Layout(NOW, LAYOUT.hosts), "w1")


@pytest.mark.parametrize("obstacle", ["down", "arm", "full"])
def test_unsuitable_worker_is_avoided(obstacle: str) -> None:
    result = plan(3, DatabaseState(), workers("w1 w2 w3 w4", **{obstacle: "w1"}))
    assert (result.layout, result.risks) == (Layout(NOW, ("w2", "w3", "w4")), ())


def test_mixed_architectures_are_a_risk_once() -> None:
    assert [risk.id for risk in plan(3, DatabaseState(), workers(arm="w1")).risks] == ["architectures:db"]
    assert not plan(3, deployed(LAYOUT), workers(arm="w1")).risks


@pytest.mark.parametrize(
    "state",
    [deployed(None), DatabaseState(copies={"w2": PLAIN}), DatabaseState(placed="w2", copies={**COPIES, "w2": PLAIN})],
    ids=["running", "discovered", "removed after a shrink with leftovers"],
)
def test_single_server_grows_from_its_own_data(state: DatabaseState) -> None:
    result = plan(3, state)
    assert (result.transition, result.source, result.joining) == (Transition.GROW, "w2", ["w1", "w3"])
    assert plan(1, state).transition is Transition.KEEP


def test_generation_increases_despite_a_slow_clock() -> None:
    assert plan(3, deployed(None, copies={"w2": replace(PLAIN, left=500)})).layout == Layout(501, ("w2", "w1", "w3"))


def test_shrink_keeps_the_leader() -> None:
    result = plan(1, deployed(LAYOUT, None, STANDBY, LEADER))
    assert (result.transition, result.source, [r.id for r in result.risks]) == (Transition.SHRINK, "w3", ["shrink:db"])


def test_return_from_a_growth_that_never_started_is_no_risk() -> None:
    result = plan(1, deployed(LAYOUT, copies={"w2": replace(PLAIN, seed=LAYOUT.generation)}))
    assert (result.source, result.risks) == ("w2", ())


def test_members_need_disk_space_and_memory() -> None:
    disks = {"w1": Disk(0, 250 << 20), "w2": Disk(280 << 20, 250 << 20)}
    assert plan(3, deployed(None, disks=disks), workers("w1 w2 w3 w4")).joining == ["w3", "w4"]
    assert plan(3, deployed(Layout(50, ("w2", "w3", "gone")), disks=disks)).layout == Layout(50, ("w2", "w3", ""))
    with pytest.raises(RefusedError, match="w1 has 262 MB"):
        plan(3, deployed(None, disks=disks))
    with pytest.raises(RefusedError, match="memory limit"):
        plan(3, deployed(None), memory_mb=64)


@pytest.mark.parametrize(
    "state",
    [
        deployed(LAYOUT, MemberStatus(timeline=1, position=9), None, MemberStatus(timeline=2, position=5)),
        deployed(LAYOUT, MemberStatus(timeline=2, position=4), None, MemberStatus(timeline=2, position=5)),
        deployed(LAYOUT, MemberStatus(timeline=9, position=9), copies={"w1": PLAIN, "w2": PLAIN, "w3": COPIES["w3"]}),
        deployed(LAYOUT, placed="w3", copies={"w3": PLAIN}),
        DatabaseState(placed="w1", copies={"w3": COPIES["w3"]}),
    ],
    ids=["timeline", "position", "generation", "no seed", "removed"],
)
def test_recovery_takes_the_best_copy_at_a_risk(state: DatabaseState) -> None:
    result = plan(1, state)
    assert (result.transition, result.source, [r.id for r in result.risks]) == (Transition.RECOVER, "w3", ["stale-copy:db"])


@pytest.mark.parametrize(("placed", "expected"), [("w2", []), ("", []), ("w9", ["stale-copy:db"])])
def test_removed_members_continue_their_generation(placed: str, expected: list[str]) -> None:
    result = plan(3, DatabaseState(placed=placed, copies={**COPIES, "w1": COPIES["w3"], "w3": COPIES["w1"]}))
    assert (result.transition, result.layout, result.joining) == (Transition.REATTACH, Layout(50, ("w3", "w2", "w1")), [])
    assert [risk.id for risk in result.risks] == expected


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("placed", ["", "w2"])
def test_leftovers_never_replace_the_server_that_left_them(members: int, placed: str) -> None:
    copies = {**COPIES, "w1": replace(PLAIN, left=50)}
    with pytest.raises(RefusedError, match="has continued on w1") as error:
        plan(members, DatabaseState(placed=placed, copies=copies))
    assert ("volume.remove" if placed else "volume.move db-data w1") in error.value.hint
    assert not plan(members, DatabaseState(placed="w1", copies=copies)).risks


@pytest.mark.parametrize(
    ("members", "state"),
    [
        *((members, DatabaseState(placed="w4", copies={**COPIES, "w4": PLAIN})) for members in (1, 3)),
        (3, DatabaseState(copies={"w2": COPIES["w2"], "w3": COPIES["w3"]})),
    ],
)
def test_copy_that_another_may_have_superseded_is_a_risk(members: int, state: DatabaseState) -> None:
    assert [risk.id for risk in plan(members, state, workers("w1 w2 w3 w4")).risks] == ["stale-copy:db"]


@pytest.mark.parametrize(
    ("members", "state", "changes", "reason"),
    [
        (3, DatabaseState(), {"labels": {"host": "w1"}}, Refusal.NO_CAPACITY),
        (3, DatabaseState(placed="w4", unreachable=frozenset({"w4"})), {}, Refusal.HOST_UNREACHABLE),
        (3, DatabaseState(copies={"w1": PLAIN, "w2": PLAIN}), {}, Refusal.VOLUME_AMBIGUOUS),
        (3, deployed(None, copies={}), {}, Refusal.VOLUME_DATA_MISSING),
        (3, deployed(None, placed="w9", copies=COPIES), {}, Refusal.VOLUME_DATA_MISSING),
        (3, DatabaseState(copies={"w1": COPIES["w1"]}), {}, Refusal.VOLUME_DATA_MISSING),
        (3, DatabaseState(copies=COPIES), {"name": "renamed"}, Refusal.VOLUME_IN_USE),
        (3, DatabaseState(copies={**COPIES, "w3": COPIES["w1"]}), {}, Refusal.VOLUME_AMBIGUOUS),
        (1, DatabaseState(placed="w1", copies=COPIES), {}, Refusal.VOLUME_AMBIGUOUS),
        (1, deployed(LAYOUT, STANDBY, STANDBY, None), {}, Refusal.HOST_UNREACHABLE),
        (1, deployed(LAYOUT, copies={}), {}, Refusal.VOLUME_DATA_MISSING),
    ],
)
def test_refusals(members: int, state: DatabaseState, changes: dict[str, Any], reason: Refusal) -> None:
    with pytest.raises(RefusedError) as error:
        plan(members, state, **changes)
    assert error.value.reason is reason


@pytest.mark.parametrize("state", [deployed(None), deployed(LAYOUT), deployed(None, copies={}, unreachable={"w2"})])
def test_another_major_version_is_refused(state: DatabaseState) -> None:
    check_version("db", 17, state)
    with pytest.raises(RefusedError):
        check_version("db", 18, state)


@pytest.mark.parametrize(
    ("available", "third"),
    [
        (workers("w1 w2 w3 w4", down="w3", ssd="w4"), "w3"),
        (workers("w1 w2 w4 w5", ssd="w5"), "w5"),
        (workers("w1 w2", ssd="w1 w2"), ""),
        *((workers("w1 w2 w4", ssd="w4", **{obstacle: "w4"}), "") for obstacle in ("down", "arm", "full")),
    ],
)
def test_member_leaves_only_a_former_worker_for_a_suitable_one(available: Workers, third: str) -> None:
    result = plan(3, deployed(LAYOUT), available, labels={"disk": "ssd"})
    assert (result.layout, bool(list(result.lines()))) == (Layout(50, ("w1", "w2", third)), third != "w3")


def test_vacant_member_spreads_no_secrets() -> None:
    members = {s.name: replace(s.spec(), secrets_digest="d") for s in database(Layout(50, ("w1", "w2", ""))) if s.is_member}
    needs = list_needs(catalog_of(Published(services=members)), workers().hosts)
    assert {need.host for need in needs if need.artifact.kind == ArtifactKind.FILE} == {"w1", "w2"}


def test_interrupted_shrink_is_undone_only_if_three_members_stay() -> None:
    state = deployed(LAYOUT, replace(LEADER, is_paused=True))
    assert plan(3, state).paused
    assert not plan(1, state).paused


def test_member_can_leave_only_two_ready_ones() -> None:
    members = deployed(LAYOUT, LEADER, STANDBY, None).members
    check_members_can_leave("db", members, ["w3"])
    with pytest.raises(RefusedError):
        check_members_can_leave("db", members, ["w2"])


def test_replacement_machine_needs_a_members_architecture() -> None:
    databases = tuple(find_databases(database(LAYOUT)).values())
    removal = Removal(BOTH, BOTH.host("w1"), databases=databases, workload=Workload(hosts=workers().hosts))
    check_member_architecture(removal, "amd64")
    with pytest.raises(RefusedError):
        check_member_architecture(removal, "arm64")


def test_saved_plan_compares_hosts_but_not_the_generation() -> None:
    layouts = (LAYOUT, replace(LAYOUT, generation=51), Layout(50, ("w1", "w2", "w4")))
    saved, later, moved = (list(map(_spec_input, database(layout))) for layout in layouts)
    assert saved == later != moved


ORDINARY = services(db={"image": "postgres:17", "volumes": ["db-data:/var/lib/postgresql/data"]})
ONE, THREE = (database(layout, volumes=["db-data:/var/lib/postgresql/data"]) for layout in (None, LAYOUT))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (ORDINARY, ONE, []),
        (ORDINARY, THREE, []),
        (ONE, THREE, []),
        (THREE, ONE, []),
        (database(LAYOUT), database(Layout(50, ("", "w2", "w4"))), []),
        (THREE, ORDINARY, ["detach:db:db-data"]),
        (ONE, ORDINARY, ["detach:db:db-data"]),
        (THREE, database(LAYOUT, volumes=["new:/var/lib/postgresql/data"]), ["detach:db:db-data"]),
        (THREE, database(LAYOUT, "renamed"), ["remove:db"]),
    ],
)
def test_data_risks_see_one_database(before: Services, after: Services, expected: list[str]) -> None:
    values = {**stored(before), keys.VOLUMES.of("db-data"): encode(VolumePlacement(host="w1"))}
    assert list(risks(values, after)) == expected


def test_ready_members_get_no_new_version_during_a_vacancy() -> None:
    vacancy, two = Layout(50, ("w1", "w2", "")), workers("w1 w2")
    same, changed = (desired_services(database(vacancy, env=env)).services for env in ({}, {"TZ": "UTC"}))
    state = deployed(vacancy, LEADER, STANDBY, None)
    with refused(Refusal.QUORUM_AT_RISK, naming="db"):
        check_members_can_update(plan(3, state, two), changed, ())
    check_members_can_update(plan(3, state, two), same, ())
    check_members_can_update(plan(3, state, two), changed, list(changed.values()))  # undoes a pending change
    check_members_can_update(plan(3, state), changed, ())  # fills the vacancy
    check_members_can_update(plan(1, state, two), {}, ())  # shrinks
    check_members_can_update(plan(3, deployed(vacancy, None, None, None), two), changed, ())  # repairs
