"""The plans for standby volumes, from services.yml to the choice of hosts and the kind of a move."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError, RefusedError
from fabfile.config.model.backups import backup_policies, describe_backup_stops
from fabfile.config.model.service import Services
from fabfile.config.placement.capacity import Workload
from fabfile.config.placement.outages import unmovable_services
from fabfile.config.services.parser import parse_services
from fabfile.storage.volumes.model import Placement
from fabfile.storage.volumes.standby.hosts import HostImage, Requirement, Storage
from fabfile.storage.volumes.standby.move import MoveKind, plan_standby_move
from fabfile.storage.volumes.standby.plan import StandbySettings, StandbyState, plan_standby
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.standby import ImageState, Snapshot, StandbyRecord, StandbyReport, evaluate_standby
from tests.unit.deploy.desired.test_backups import CLUSTER

DATA = "{source: data, target: /data, standby: true}"
ASYNC = DATA.replace("true", "async")
HOSTS = {f"w{n}": ClusterHost(address=f"10.9.{n}.1", roles=("worker",)) for n in (1, 2, 3)}
RECORD = StandbyRecord(
    generation=4, active="w1", standby="w2", addresses={"w1": "10.9.1.1", "w2": "10.9.2.1"}, volumes=("data",)
)
EMPTY = HostImage(usable=10 << 30)
PLAIN = replace(EMPTY, volumes={"data": Storage.PLAIN}, sizes={"data": 1 << 30})
STANDBY = replace(
    EMPTY, exists=True, is_running=True, state=ImageState(record=RECORD, copy=Snapshot(sequence=7, token="0" * 16, at=100))
)
STANDBY = replace(STANDBY, copied=frozenset({"data"}))
ACTIVE = replace(STANDBY, volumes={"data": Storage.IMAGE}, sizes={"data": 0})


def parse(service: str, more: str = "", environment: str = "") -> Services:
    return parse_services(f"services:\n  web: {{{service}}}\n{more}", Path("services.yml"), environment=environment)


def make_state(record: StandbyRecord = RECORD, *, dead: str = "", **images: HostImage) -> StandbyState:
    spec = parse(f"image: web, volumes: [{DATA}]").service("web").spec()
    workload = Workload(hosts=HOSTS, specs={"web": spec}, dead=frozenset(dead.split()))
    return StandbyState(app="default", record=record, images=images, workload=workload)


@pytest.mark.parametrize(
    ("service", "error"),
    [
        (f"postgres: 17, volumes: [{DATA}]", "with `postgres`"),
        (f"image: web, replicas: all, volumes: [{DATA}]", "with `replicas: all`"),
        (f"image: web, volumes: [{DATA}, 'cache:/cache']", "cache needs `standby: true` too"),
        (f"image: web, volumes: [{ASYNC}, 'cache:/cache']", "cache needs `standby: async` too"),
        ("image: web, volumes: [{source: data, target: /data, standby: sync}]", "is not true, async or false"),
        ("image: web, volumes: [{source: data, target: /data, standby: 1}]", "is not true, async or false"),
        ("image: web, volumes: [{source: /srv, target: /data, standby: async}]", "named volume"),
        (f"image: web, volumes: [{DATA}, '/srv/media:/media']", "/srv/media has no copy"),
        ("image: web, volumes: [{source: data, target: /data, shared: true, standby: true}]", "not shared"),
        ("image: web, volumes: [{source: /srv, target: /data, standby: true}]", "named volume"),
        ("image: web, volumes: [{source: data, target: /data, min_free: 9G}]", "requires `standby: true`"),
        ("image: web, volumes: [{source: data, target: /data, standby: true, min_free: 9}]", "with a unit"),
    ],
)
def test_invalid_combinations_are_refused(service: str, error: str) -> None:
    with pytest.raises(InputError, match=error):
        parse(service)


def test_environment_does_not_inherit_the_key() -> None:
    service, environments = f"image: web, volumes: [{DATA}]", "environments:\n  staging: {}\n"
    assert [s.standby_volumes for s in parse(service, environments)] == [("data",)]
    assert [s.standby_volumes for s in parse(service, environments, "staging")] == [()]


def test_frequent_backup_stops_no_service_unnoticed_once_the_standby_is_gone() -> None:
    service = "image: web, volumes: [{source: data, target: /data, standby: true, backup: {every: 10m, keep: 14d}}]"
    staging = parse(service, "environments:\n  staging: {}\n", "staging")
    assert [policy.every for policy in backup_policies(CLUSTER, staging).values()] == [86400]
    [warning] = describe_backup_stops(parse(service.replace("true", "false")), ["data"])
    assert "stops its services every 10m" in warning


@pytest.mark.parametrize(("overrides", "every"), [("{}", 86400), (f"{{web: {{volumes: [{DATA}]}}}}", 600)])
def test_environment_slows_another_services_backup_only_if_the_standby_is_gone(overrides: str, every: int) -> None:
    other = "  jobs: {image: web, volumes: [{source: data, target: /data, backup: {every: 10m, keep: 14d}}]}\n"
    staging = parse(f"image: web, volumes: [{DATA}]", f"{other}environments:\n  staging: {overrides}\n", "staging")
    assert [policy.every for policy in backup_policies(CLUSTER, staging).values()] == [every]


def test_existing_volume_stays_and_gets_a_suitable_standby() -> None:
    no_btrfs = replace(EMPTY, lacks=frozenset({Requirement.BTRFS}))
    state = make_state(StandbyRecord(), w1=no_btrfs, w2=PLAIN, w3=replace(EMPTY, lacks=frozenset({Requirement.PACKAGE})))
    plan = plan_standby(state, ["data"])
    assert (plan.active, plan.standby, plan.installs, list(plan.converted)) == ("w2", "w3", ("w3",), ["data"])


@pytest.mark.parametrize(
    ("images", "error"),
    [
        ({"w1": PLAIN}, "w2: it is unavailable"),
        ({"w1": PLAIN, "w2": replace(EMPTY, usable=1 << 30)}, "w2: it can spare"),
        ({"w1": replace(PLAIN, usable=1 << 30), "w2": EMPTY}, "w1 cannot store"),
        ({"w1": PLAIN, "w2": replace(EMPTY, lacks=frozenset({Requirement.LOOP}))}, "no loop devices"),
        ({"w1": replace(PLAIN, volumes={"data": Storage.OTHER}), "w2": EMPTY}, "mount point"),
        ({"w1": PLAIN, "w2": replace(EMPTY, volumes={"logs": Storage.PLAIN}, sizes={"logs": 1})}, "must be on one host"),
    ],
)
def test_unsuitable_hosts_are_refused(images: dict[str, Any], error: str) -> None:
    with pytest.raises(RefusedError, match=error):
        plan_standby(make_state(StandbyRecord(), **images), ["data", "logs"])


def test_volume_whose_data_is_missing_is_not_created_empty() -> None:
    state = replace(make_state(StandbyRecord(), w1=EMPTY, w2=EMPTY), awaiting_data=frozenset({"data"}))
    assert not plan_standby(state, ["data"]).has_changes
    with pytest.raises(RefusedError, match="its standby may have"):
        plan_standby(make_state(w1=EMPTY, w2=STANDBY), ["data"])


def test_volume_is_not_created_beside_an_unmounted_image() -> None:
    state = make_state(StandbyRecord(), w1=replace(EMPTY, exists=True), w2=EMPTY, w3=EMPTY)
    with pytest.raises(RefusedError, match="w1 has not mounted the image"):
        plan_standby(state, ["data"])


@pytest.mark.parametrize(
    ("host", "images"),
    [
        ("w3", {"w1": ACTIVE, "w2": STANDBY, "w3": PLAIN}),
        ("w2", {"w1": ACTIVE, "w2": replace(STANDBY, volumes=PLAIN.volumes, sizes=PLAIN.sizes), "w3": EMPTY}),
        ("w2", {"w1": ACTIVE, "w3": EMPTY}),
        ("w3", {"w2": STANDBY, "w3": PLAIN}),
    ],
    ids=["third host", "standby", "unreachable standby", "lost active host"],
)
def test_volume_that_was_restored_elsewhere_never_returns_to_its_stale_image(host: str, images: dict[str, Any]) -> None:
    state = replace(make_state(**images), placements={"data": Placement("data", host)})
    for wanted, unwanted in ((["data"], []), ([], ["data"])):
        with pytest.raises(RefusedError, match=f"was restored on {host}"):
            plan_standby(state, wanted, unwanted)
    for target in HOSTS:
        with pytest.raises(RefusedError, match=f"was restored on {host}"):
            plan_standby_move(state, target)


def test_volume_that_is_only_placed_on_its_standby_can_return_to_the_active_host() -> None:
    state = replace(make_state(w1=ACTIVE, w2=STANDBY), placements={"data": Placement("data", "w2")})
    assert plan_standby_move(state, "w1").kind is MoveKind.STAY


def test_standby_that_is_down_stays_and_one_that_has_left_is_replaced() -> None:
    state = replace(make_state(dead="w2", w1=ACTIVE, w3=EMPTY), placements={"data": Placement("data", "w1")})
    assert not plan_standby(state, ["data"]).has_changes
    without = replace(state.workload, hosts={name: HOSTS[name] for name in ("w1", "w3")})
    assert plan_standby(replace(state, workload=without), ()).standby == "w3"


def test_label_cannot_take_the_standby_away() -> None:
    state = make_state(w1=ACTIVE, w2=STANDBY, w3=EMPTY)
    pinned = state.workload.with_spec(replace(state.workload.specs["web"], labels={"host": "w1"}))
    with pytest.raises(RefusedError, match="w2: it lacks the labels"):
        plan_standby(replace(state, workload=pinned), ["data"])


def test_outdated_record_needs_the_operator_to_name_the_current_host() -> None:
    state = make_state(replace(RECORD, generation=3, active="w2", standby="w1"), w1=ACTIVE, w2=STANDBY)
    with pytest.raises(RefusedError, match="outdated"):
        plan_standby(state, ["data"])
    with pytest.raises(RefusedError, match="outdated"):
        plan_standby_move(state, "w2")
    assert plan_standby_move(state, "w1").kind is MoveKind.ADOPT


def test_copy_is_promoted_only_if_the_active_host_is_dead_and_as_a_risk() -> None:
    assert plan_standby_move(make_state(w1=ACTIVE, w2=STANDBY), "w2").risks(400, {}) == ()
    with pytest.raises(RefusedError, match="is alive in the cluster"):
        plan_standby_move(make_state(w2=STANDBY), "w2")
    with pytest.raises(RefusedError, match="has no copy"):
        plan_standby_move(make_state(dead="w1", w2=STANDBY, w3=EMPTY), "w3")
    [risk] = plan_standby_move(make_state(dead="w1", w2=STANDBY), "w2").risks(400, {})
    assert (risk.id, "5 min ago" in risk.message) == ("stale-copy:default", True)


def test_copy_without_the_volume_is_not_promoted() -> None:
    with pytest.raises(RefusedError, match="has no copy"):
        plan_standby_move(make_state(dead="w1", w2=replace(STANDBY, copied=frozenset())), "w2")


def test_interrupted_deploy_is_finished_or_undone() -> None:
    held = {"data": Placement("data", "w1", hold="deploy")}
    exported = replace(make_state(w1=replace(ACTIVE, volumes=PLAIN.volumes), w2=STANDBY), placements=held)
    assert (plan := plan_standby(exported, (), ["data"])).exported == ("data",)
    assert plan.lost == ()
    unjoined = replace(RECORD, generation=5, volumes=())
    assert plan_standby(make_state(unjoined, w1=ACTIVE, w2=STANDBY), (), ["data"]).exported == ("data",)
    uncopied = replace(make_state(unjoined, w1=PLAIN, w2=STANDBY), placements=held)
    assert plan_standby(uncopied, (), ["data"]).lifted == ("data",)


def test_drain_needs_no_downtime_unless_the_standby_is_down() -> None:
    workload = make_state().workload
    assigned = {"w1": {"web": workload.specs["web"]}}
    workload = replace(workload, standbys={"default": RECORD}, volume_hosts={"data": "w1"}, assignments=assigned)
    assert unmovable_services(workload, "w1") == []
    assert [impact.service for impact in unmovable_services(replace(workload, dead=frozenset({"w2"})), "w1")] == ["web"]


def test_age_grows_once_the_active_host_stops_reporting() -> None:
    report = StandbyReport(standby="w2", at=1000, equal_at=997)
    assert [evaluate_standby("shop", RECORD, report, now).age for now in (1020, 1200)] == [3, 203]


def test_min_free_changes_neither_the_spec_nor_the_generation() -> None:
    plain = f"image: web, volumes: [{DATA}]"
    services = parse(roomy := plain.replace("true", "true, min_free: 20G"))
    assert services.service("web").spec() == parse(plain).service("web").spec()
    plan = plan_standby(make_state(w1=ACTIVE, w2=STANDBY), ["data"]).with_settings(services)
    assert (plan.settings, plan.has_changes, plan.needs_generation) == (StandbySettings(min_free=20 << 30), True, False)
    state = make_state(replace(RECORD, min_free=20 << 30), w1=ACTIVE, w2=STANDBY)  # the hosts have not stored it yet
    plans = (plan_standby(state, ["data"]).with_settings(each) for each in (services, parse(plain)))
    assert [plan.settings for plan in plans] == [None, StandbySettings()]
    assert parse(roomy, "environments:\n  staging: {}\n", "staging").min_free == 0


@pytest.mark.parametrize(("was_async", "volume", "value"), [(False, ASYNC, "async"), (True, DATA, "true")])
def test_mode_changes_neither_the_spec_nor_the_generation(was_async: bool, volume: str, value: str) -> None:
    services = parse(f"image: web, volumes: [{volume}]")
    state = make_state(replace(RECORD, is_async=was_async), w1=ACTIVE, w2=STANDBY)
    assert services.service("web").spec() == state.workload.specs["web"]
    plan = plan_standby(state, services.standby_volumes).with_settings(services)
    assert (plan.settings, plan.needs_generation) == (StandbySettings(is_async=not was_async), False)
    assert [line.partition(" (")[0] for line in plan.lines()] == [f"~ data: standby: {value}"]


def test_async_volume_accepts_min_free() -> None:
    services = parse("image: web, volumes: [{source: data, target: /data, standby: async, min_free: 1G}]")
    plan = plan_standby(make_state(w1=ACTIVE, w2=STANDBY), ["data"]).with_settings(services)
    assert plan.settings == StandbySettings(min_free=1 << 30, is_async=True)


def test_volume_without_services_keeps_its_mode() -> None:
    state = make_state(replace(RECORD, is_async=True), w1=ACTIVE, w2=STANDBY)
    assert not plan_standby(state, ()).with_settings(parse("image: web")).has_changes


@pytest.mark.parametrize("source", ["data", "other"])
def test_mixed_modes_are_refused_with_both_places(source: str) -> None:
    other = f"  jobs: {{image: web, volumes: [{ASYNC.replace('data', source)}]}}\n"
    with pytest.raises(InputError, match=r"jobs.volumes\[0\].standby: is async, but true in services.web.volumes\[0\] "):
        parse(f"image: web, volumes: [{DATA}]", other)


def test_environment_can_have_another_mode() -> None:
    other = f"  jobs: {{image: web, volumes: [{DATA.replace('data', 'other')}]}}\n"
    more = f"{other}environments:\n  staging: {{web: {{volumes: [{ASYNC}]}}}}\n"
    assert [parse(f"image: web, volumes: [{DATA}]", more, name).is_standby_async for name in ("", "staging")] == [
        False,
        True,
    ]


def test_unsafe_file_system_is_refused_for_a_new_standby() -> None:
    zfs = replace(EMPTY, lacks=frozenset({Requirement.FILESYSTEM}))
    with pytest.raises(RefusedError, match="not on ext4, XFS or btrfs"):
        plan_standby(make_state(StandbyRecord(), w1=PLAIN, w2=zfs, w3=zfs), ["data"])


def test_key_can_be_removed_with_the_space_that_the_image_leaves_to_its_host() -> None:
    active = replace(ACTIVE, usable=0, reserved=9 << 30, used=5 << 30)
    assert plan_standby(make_state(w1=active, w2=STANDBY), [], ["data"]).exported == ("data",)
