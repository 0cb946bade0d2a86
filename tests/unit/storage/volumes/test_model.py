"""Tests for volume states and for the checks that allow or refuse each volume operation."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.model.service import Service, Services
from fabfile.config.placement.capacity import Workload
from fabfile.storage.backups.restore_plan import plan_host
from fabfile.storage.volumes import checks as volumes_checks
from fabfile.storage.volumes.model import (
    Placement,
    VolumeDirectory,
    VolumeSurvey,
    describe_volume_users,
    list_volume_states,
    parse_placement,
    parse_volume_listing,
)
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.spec import CheckKind, HealthCheck, Replicas, ServiceSpec, VolumeMount
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.refusals import refused

GB = 10**9


def spec(name: str, *volumes: str, **fields: Any) -> ServiceSpec:
    shared = fields.pop("shared", False)
    return make_spec(name, volumes=tuple(VolumeMount(source=v, target="/data", shared=shared) for v in volumes), **fields)


W1 = Host("w1", "w1", ("worker",), labels={"disk": "ssd"})
CLUSTER = Cluster("c", (Host("m1", "m1", ("manager",)), W1, Host("w2", "w2", ("worker",))), Path("hosts.yml"), Path(), "c")
DB = spec("db", "data", "/run/db.sock")
FREE = {"m1": 100 * GB, "w1": 100 * GB, "w2": 100 * GB}
PLACEMENTS = {"data": Placement("data", "w1", index=7)}
DATA_ON_W1 = VolumeDirectory("data", "w1", GB, 1000)


def survey(**fields: Any) -> VolumeSurvey:
    return VolumeSurvey(
        **{"placements": PLACEMENTS, "directories": (DATA_ON_W1,), "specs": (DB, DB), "free": FREE, **fields}
    )


@pytest.mark.parametrize(
    ("surveyed", "state", "ok"),
    [
        (survey(), "in use", True),
        (survey(specs=()), "no service uses it", True),
        (survey(dead=frozenset({"w1"}), unreachable={"w1": "no route"}), "w1 is dead: db waits until it is back", False),
        (survey(unreachable={"w1": "no route"}), "w1 is unreachable: db waits until it is back", False),
        (survey(directories=()), "w1 has no data for it", False),
        (survey(directories=(), specs=()), "no service uses it", True),
    ],
)
def test_volume_state(surveyed: VolumeSurvey, state: str, ok: bool) -> None:
    (volume,) = list_volume_states(surveyed)
    assert (volume.name, volume.host, volume.state, volume.ok) == ("data", "w1", state, ok)


def test_held_volume_shows_reason_and_time() -> None:
    (volume,) = list_volume_states(
        survey(placements={"data": Placement("data", "w1", "volume.move data w2 (ann@laptop)", 1e9, 7)})
    )
    assert volume.state.startswith("held since 2001-09-0")
    assert volume.state.endswith(": volume.move data w2 (ann@laptop)")
    assert not volume.ok


def test_list_includes_copies_leftovers_and_shared_volumes() -> None:
    """A saved copy is healthy, but a leftover on another host is not. Unplaced data is an error only if it is used."""
    old_copy = "data.moved-20260102T030405Z"
    directories = (
        DATA_ON_W1,
        VolumeDirectory("data", "w2"),
        VolumeDirectory(old_copy, "w2"),
        *(VolumeDirectory(name, "w1") for name in ("lost", "old", "own")),
    )
    specs = (DB, spec("x", "lost"), spec("nfs", "media", shared=True), spec("cache", "own", replicas=Replicas(all=True)))
    states = {
        (s.name, s.host): (s.state, s.ok, s.services)
        for s in list_volume_states(survey(directories=directories, specs=specs))
    }
    assert states == {
        ("data", "w1"): ("in use", True, ("db",)),
        ("data", "w2"): ("leftover: the volume is on w1", False, ("db",)),
        (old_copy, "w2"): ("copy of data from before it was moved", True, ()),
        ("lost", "w1"): ("no placement is recorded", False, ("x",)),
        ("old", "w1"): ("no placement is recorded", True, ()),
        ("own", "w1"): ("in use: every worker has its own", True, ("cache",)),
        ("media", ""): ("shared by all workers", True, ("nfs",)),
    }


def test_move_to_eligible_worker_is_allowed() -> None:
    assert volumes_checks.plan_move(survey(), CLUSTER, "data", "w2") == [PLACEMENTS["data"]]


def test_move_leaves_a_host_path_behind_only_if_the_labels_name_the_target() -> None:
    db = spec("db", "data", "/srv/media")
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED, naming="/srv/media"):
        volumes_checks.plan_move(survey(specs=(db,)), CLUSTER, "data", "w2")
    assert volumes_checks.plan_move(survey(specs=(replace(db, labels={"host": "w2"}),)), CLUSTER, "data", "w2")


def test_volumes_of_one_service_move_together() -> None:
    """A service cannot run with its volumes on two hosts. The target needs space for all that it lacks."""
    names = ("data", "wal", "logs", "other")
    placements = {name: Placement(name, "w2" if name == "logs" else "w1", index=7) for name in names}
    directories = tuple(VolumeDirectory(name, placement.host, GB) for name, placement in placements.items())
    specs = (spec("db", "wal", "data"), spec("ship", "logs", "wal"), spec("web", "other"))
    surveyed = survey(placements=placements, directories=directories, specs=specs)
    full = replace(surveyed, free={"w2": int(1.9 * GB)})
    assert volumes_checks.plan_move(surveyed, CLUSTER, "data", "w2") == [
        placements["data"],
        placements["logs"],
        placements["wal"],
    ]
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED, naming=("w2", "1.9 GB free", "needs 2.0 GB")):
        volumes_checks.plan_move(full, CLUSTER, "data", "w2")


@pytest.mark.parametrize(
    ("surveyed", "host", "message"),
    [
        (survey(), "m1", "m1 is not a worker"),
        (
            survey(specs=(spec("db", "data", labels={"disk": "ssd"}),)),
            "w2",
            "db uses it, but w2 lacks the required labels: disk: ssd",
        ),
        (survey(dead=frozenset({"w2"})), "w2", "w2 is dead"),
        (survey(unreachable={"w2": "no route"}), "w2", "w2 is unreachable: no route"),
        (survey(dead=frozenset({"w1"})), "w2", "w1, which has the data, is dead"),
        (survey(free={"w2": GB}), "w2", "w2 has too little disk space: 1.0 GB free, needs 1.0 GB plus a margin of 67 MB"),
        (survey(directories=()), "w2", "w1 has no data for it"),
        (
            survey(directories=(DATA_ON_W1, VolumeDirectory("data", "w2", mounted=True))),
            "w2",
            "w2 has too little disk space: 0 B free",
        ),
    ],
)
def test_move_is_refused_with_reason(surveyed: VolumeSurvey, host: str, message: str) -> None:
    """Each reason appears once, even if a service is listed twice."""
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED) as caught:
        volumes_checks.plan_move(surveyed, CLUSTER, "data", host)
    assert caught.value.message.startswith(message)
    assert len(caught.value.message.splitlines()) == 1


def test_shared_or_per_host_volume_cannot_move() -> None:
    with refused(Refusal.VOLUME_SHARED, naming="data"):
        volumes_checks.plan_move(survey(specs=(spec("db", "data", shared=True),)), CLUSTER, "data", "w2")
    with refused(Refusal.VOLUME_PER_HOST, naming="data"):
        volumes_checks.plan_move(survey(specs=(spec("db", "data", replicas=Replicas(all=True)),)), CLUSTER, "data", "w2")


def test_move_rejects_unknown_host_or_volume() -> None:
    with pytest.raises(InputError, match=r"^w3: "):
        volumes_checks.plan_move(survey(), CLUSTER, "data", "w3")
    with pytest.raises(InputError, match=r"^data: volume not found"):
        volumes_checks.plan_move(survey(placements={}, directories=()), CLUSTER, "data", "w2")


def test_placement_is_inferred_from_only_copy() -> None:
    """This recovers from a lost KV store. It fails if two hosts have the data or a host is unreachable."""
    assert volumes_checks.require_placement(survey(placements={}), "data") == Placement("data", "w1")
    for ambiguous in ({"directories": (DATA_ON_W1, VolumeDirectory("data", "w2"))}, {"unreachable": {"w2": "no route"}}):
        with pytest.raises(InputError):
            volumes_checks.require_placement(survey(placements={}, **ambiguous), "data")


def test_remove_refuses_used_or_ambiguous_volume() -> None:
    """A leftover copy of a used volume can be removed. If there are several copies, the host must be named."""
    copies = (DATA_ON_W1, VolumeDirectory("data", "w2"), VolumeDirectory("x", "w1"), VolumeDirectory("x", "w2"))
    surveyed = survey(directories=copies)
    with refused(Refusal.VOLUME_IN_USE, naming=("db", "data")) as caught:
        volumes_checks.plan_removal(surveyed, "data", "")
    assert "--hosts" not in caught.value.hint  # an application's project has no hosts.yml
    assert volumes_checks.plan_removal(surveyed, "data", "w2") == (copies[1], None)
    with refused(Refusal.VOLUME_AMBIGUOUS, naming=("x", "w1, w2")):
        volumes_checks.plan_removal(surveyed, "x", "")
    assert volumes_checks.plan_removal(survey(specs=()), "data", "") == (DATA_ON_W1, PLACEMENTS["data"])
    with pytest.raises(InputError, match="nothing: volume not found on any host; existing volumes: data"):
        volumes_checks.plan_removal(surveyed, "nothing", "")


@pytest.mark.parametrize("name", ["", "..", "a/b", "a b", "-x", "ä", "a\n"])
def test_unsafe_volume_name_is_rejected(name: str) -> None:
    with pytest.raises(InputError):
        volumes_checks.check_volume_name(name)


def test_assignments_units_and_processes_count_as_users() -> None:
    assignment = encode(Assignment(epoch=1, services={"db": DB, "web": spec("web", "other")})).decode()
    lines = [
        f"assignments {assignment}",
        "unit nexus-svc-db.service activating",
        "unit nexus-svc-web.service active",
        "process 12 postgres: \x1b[1m",
    ]
    assert describe_volume_users("data", ["db"], lines) == (
        "db is still assigned; nexus-svc-db.service is activating; postgres: \\x1b[1m has it open (process 12)"
    )
    assert (
        describe_volume_users(
            "data", ["db"], ["unit nexus-svc-db.service failed", 'assignments {"epoch": 1, "services": {}}']
        )
        == ""
    )
    with pytest.raises(ValueError, match="revision"):
        describe_volume_users("data", [], ['assignments {"epoch": 1, "services": {"db": {"name": "db"}}}'])


def test_units_in_all_slots_use_the_volume() -> None:
    lines = ["unit nexus-svc-db.2.service active", "unit nexus-svc-db-2.service active"]
    assert describe_volume_users("data", ["db"], lines) == "nexus-svc-db.2.service is active"


def test_placement_survives_encoding_round_trip() -> None:
    for placement in (
        Placement("data", "w1", "why", 12.5, 3),
        Placement("data", "w1", None, 0, 3),
    ):
        assert parse_placement("data", stored_placement(placement.value()), 3) == placement


@pytest.mark.parametrize(
    "value", [None, "", "no json", "[]", "5", "{}", '{"host": 5, "hold": null}', '{"host": "a\\nb"}', b"\xff"]
)
def test_corrupt_placement_is_treated_as_unknown_host(value: Any) -> None:
    """Listing, adopting, restoring and removing still work. A move to another host or a backup is refused."""
    placement = parse_placement("data", stored_placement(value.encode() if isinstance(value, str) else value), 7)
    assert placement == Placement("data", "", index=7)
    surveyed = survey(placements={"data": placement, "other": Placement("other", "w1")})
    assert {s.name: s.ok for s in list_volume_states(surveyed) if s.host == "?"} == {"data": False}
    assert volumes_checks.plan_move(surveyed, CLUSTER, "data", "w1") == [placement]
    assert surveyed.can_adopt(placement, "w1")
    assert plan_host(surveyed, CLUSTER, Workload(), "data", host="w2")[0] == Placement("data", "w2", index=7)
    assert volumes_checks.plan_removal(replace(surveyed, specs=()), "data", "") == (DATA_ON_W1, placement)
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED, naming=("data", "unknown")):
        volumes_checks.plan_move(surveyed, CLUSTER, "data", "w2")
    with refused(Refusal.VOLUME_NOT_PLACED, naming="data"):
        volumes_checks.plan_backup(surveyed, "data")


def test_renamed_host_can_adopt_its_volumes() -> None:
    """Adoption is not possible while the old name is alive or still in hosts.yml."""
    old = Placement("data", "old", index=7)
    surveyed = survey(placements={"data": old}, dead=frozenset({"old"}))
    assert volumes_checks.plan_move(surveyed, CLUSTER, "data", "w1") == [old]
    assert [s.state for s in list_volume_states(surveyed) if s.host == "w1"] == [
        "leftover: the volume is on old, which is gone; inv volume.move data w1 adopts this copy"
    ]
    for other in (replace(surveyed, dead=frozenset()), replace(surveyed, unreachable={"old": "no route"})):
        assert not other.can_adopt(old, "w1")
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED, naming=("old", "dead")):
        volumes_checks.plan_move(surveyed, CLUSTER, "data", "w2")


def test_listing_ignores_directories_with_invalid_names() -> None:
    lines = ["free 5", "volume 10 20.5 - data", "volume 1 2 mount disk", "volume 1 2 - lost+found"]
    assert parse_volume_listing("w1", lines) == (
        5,
        [VolumeDirectory("data", "w1", 10, 20.5), VolumeDirectory("disk", "w1", 1, 2, True)],
    )


def test_backup_command_applies_only_to_single_volume() -> None:
    """With two volumes, pg_dump would miss the uploads. Shared volumes and bind mounts do not count."""
    pg, uploads = VolumeMount(source="pg", target="/pg"), VolumeMount(source="uploads", target="/u")
    nfs, media = VolumeMount(source="nfs", target="/n", shared=True), VolumeMount(source="/m", target="/m")

    def covered(*volumes: VolumeMount) -> list[str]:
        db = Service(name="db", check=HealthCheck(kind=CheckKind.TTL), image="db", backup=("pg_dump",), volumes=volumes)
        return [v.source for v in volumes if Services((db,)).dump_service(v.source)]

    assert covered(pg, nfs, media) == ["pg"]
    assert covered(pg, uploads) == []


def test_wait_uses_start_period_of_volume_users() -> None:
    """The spec may come from Consul or from services.yml."""
    slow = spec("db", "data", check=HealthCheck(kind=CheckKind.TTL, start_period=600.0))
    assert survey(specs=(DB, slow)).start_period("data") == 600
    assert (survey().start_period("data"), survey(specs=(slow,)).start_period("other")) == (0, 0)


def stored_placement(value: object) -> Any:
    return kv_view({keys.VOLUMES.of("data"): value}).all(keys.VOLUMES)["data"]
