"""Test which KV keys a restore takes from the snapshot and which keep their current value."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from fabfile.config.model.application import application_in
from fabfile.deploy.publish import with_served_routes
from fabfile.operations.cluster.restore_plan import RESTORE_EPOCH_GAP, disputed_volumes, merge_keys, next_epoch
from fabfile.session.consul_client.published_services import parse_published
from fabfile.session.consul_client.stored_state import (
    NEW_MANAGERS_EPOCH_GAP,
    HostDiskState,
    find_orphaned_workers,
    initial_epoch,
)
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import encode, from_data, to_data
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.spec import VolumeMount
from tests.support.kv_views import kv_view
from tests.support.messages import make_route, make_spec
from tests.support.samples.plans import parse_application, published_applications
from tests.unit.config.test_backups import BOTH, entry

ASSIGNMENT_KEY = keys.ASSIGNMENTS.of("w1")
VOLUME_KEY = keys.VOLUMES.of("data")
VOLUME_MARKER_KEY = keys.VOLUME_MARKERS.of("w1", "data")
DB = make_spec("db", volumes=(VolumeMount(source="data", target="/d"), VolumeMount(source="/srv", target="/srv")))


def encoded(entries: Mapping[str, object]) -> dict[str, bytes]:
    """Encode the values as Consul stores them."""
    return {key: encode(value) for key, value in entries.items()}


def merged(current: Mapping[str, bytes], old: Mapping[str, bytes], **hosts: HostDiskState) -> dict[str, Any]:
    return {key: json.loads(value) for key, value in merge_keys(kv_view(current), kv_view(old), hosts).items()}


def test_desired_state_is_restored_and_runtime_state_is_kept() -> None:
    """Published services and users' keys come from the snapshot. Assignments and volume placements stay current."""
    current = encoded(
        {
            keys.DESIRED_SERVICES: "new",
            "mine": "new",
            "added": "new",
            keys.EPOCH: 9,
            keys.VOLUMES.of("data"): "w2",
            keys.ASSIGNMENTS.of("w1"): {"epoch": 9},
            keys.DRAINS.of("w3"): "new",
        }
    )
    old = encoded(
        {
            keys.DESIRED_SERVICES: "old",
            "mine": "old",
            "gone": "old",
            keys.EPOCH: 3,
            keys.VOLUMES.of("data"): "w1",
            keys.ASSIGNMENTS.of("w1"): {"epoch": 3},
            keys.REPORTS.of("w1"): {"epoch": 3},
        }
    )
    assert merged(current, old) == {
        keys.DESIRED_SERVICES: "old",
        "mine": "old",
        "gone": "old",
        keys.EPOCH: 9 + RESTORE_EPOCH_GAP,
        VOLUME_KEY: "w2",
        ASSIGNMENT_KEY: {"epoch": 9},
        keys.DRAINS.of("w3"): "new",
    }


def test_new_managers_get_the_audit_log_from_the_snapshot() -> None:
    """The audit log is needed most after all managers were lost."""
    record = {"id": "1-a", "at": 1.0, "operator": "ann@pc", "command": "deploy"}
    assert merged({}, encoded({keys.AUDIT + "1": {**record}}))[keys.AUDIT + "1"] == record


def test_primary_lock_and_promotion_request_are_cleared() -> None:
    stored = encoded({keys.PRIMARY_LOCK: "m1", keys.HEARTBEAT: 1, keys.PROMOTION: {"host": "m2"}})
    assert merged(stored, stored) == {keys.EPOCH: RESTORE_EPOCH_GAP}


@pytest.mark.parametrize(
    ("current", "old", "hosts", "epoch"),
    [(9, 3, {}, 9), (9, 3, {"m2": 9, "w1": 8}, 9), (1, 41, {}, 41), (1, 3, {"m2": 44, "w1": 43}, 44), (0, 0, {}, 0)],
)
def test_next_epoch_exceeds_every_known_epoch(current: int, old: int, hosts: Mapping[str, int], epoch: int) -> None:
    """The gap allows for epochs that no reachable host has seen."""
    disks = {host: HostDiskState(seen) for host, seen in hosts.items()}
    assert (
        next_epoch(kv_view(encoded({keys.EPOCH: current})), kv_view(encoded({keys.EPOCH: old})), disks)
        == epoch + RESTORE_EPOCH_GAP
    )


def test_invalid_epochs_are_ignored() -> None:
    """The keys may have been edited manually."""
    old = encoded({keys.EPOCH: "x", keys.REPORTS.of("w1"): [1]})
    assert next_epoch(kv_view({keys.EPOCH: b"\xff"}), kv_view(old), {"w1": HostDiskState(10**9)}) == RESTORE_EPOCH_GAP


def test_worker_cannot_choose_the_epoch() -> None:
    """Neither its report nor the assignment on its disk can inflate it."""
    current = encoded({keys.EPOCH: 7, keys.REPORTS.of("w1"): {"epoch": 500_000}})
    hosts = {"w1": HostDiskState(10**9 - 1), "w2": HostDiskState(9)}
    assert next_epoch(kv_view(current), kv_view({}), hosts) == 9 + RESTORE_EPOCH_GAP
    assert initial_epoch(hosts, ["m1"]) == 9 + NEW_MANAGERS_EPOCH_GAP


def test_new_managers_recover_assignments_from_workers() -> None:
    """A worker keeps its services, and the volumes that no record places elsewhere."""
    old = encoded({keys.EPOCH: 3, keys.VOLUMES.of("else"): {"host": "w2", "hold": 1}})
    result = merged(encoded({keys.EPOCH: 1}), old, w1=HostDiskState(7, {"db": DB}), m1=HostDiskState(7))
    epoch = 7 + RESTORE_EPOCH_GAP
    assert result == {
        keys.EPOCH: epoch,
        ASSIGNMENT_KEY: {"epoch": epoch, "services": {"db": to_data(replace(DB, unverified=True))}},
        VOLUME_KEY: {"host": "w1", "hold": None},
        VOLUME_MARKER_KEY: True,
        keys.DESIRED_SERVICES: {"services": {"db": {"app": "default"}}},
        keys.VOLUMES.of("else"): {"host": "w2", "hold": None},
    }


ROUTE = make_route("db", allow_from=("10.0.0.0/8",))
SNAPSHOT = encoded({keys.DESIRED_SERVICES: {"services": {"db": DB}}, keys.ROUTES: {"routes": [ROUTE]}})


def test_snapshot_that_matches_the_hosts_is_published() -> None:
    worker = HostDiskState(7, {"db": DB, "job": make_spec("job").for_run("1")})
    result = merged({}, SNAPSHOT, w1=worker, b1=HostDiskState(0, None, [ROUTE]))
    assert [result[keys.DESIRED_SERVICES], result[keys.ROUTES]] == to_data([{"services": {"db": DB}}, {"routes": [ROUTE]}])
    assert result[ASSIGNMENT_KEY]["services"]["db"] == to_data(DB)


@pytest.mark.parametrize(
    "host",
    [
        HostDiskState(8, {"db": replace(DB, user="root")}),
        HostDiskState(8, {"new": make_spec("new", user="root")}),
        HostDiskState(0, None, [replace(ROUTE, path="/root")]),
    ],
    ids=["changed-spec", "new-spec", "route"],
)
def test_host_disk_cannot_change_what_other_hosts_run(host: HostDiskState) -> None:
    """The difference may be forged or newer than the snapshot, so neither version is published, also on a second run."""
    hosts = {"w1": HostDiskState(7, {"db": DB}), "w2": host}
    first = merge_keys(kv_view({}), kv_view(SNAPSHOT), hosts)
    for result in (first, merge_keys(kv_view(first), kv_view(SNAPSHOT), hosts)):
        assert not parse_published(kv_view(result)).services
        assert {key for key, value in result.items() if b"root" in value} <= {keys.ASSIGNMENTS.of("w2")}
        assert json.loads(result[ASSIGNMENT_KEY])["services"] == {"db": to_data(DB)}


@pytest.mark.parametrize("change", ["spec", "route", "route on one load balancer"])
def test_each_application_is_restored_on_its_own(change: str) -> None:
    """Static sites and jobs have no instances, so the workers' assignments do not show them."""
    names = [(app, f"{app}_{name}") for app in ("blog", "shop") for name in ("job", "site", "web")]
    specs = {name: make_spec(name, app=app) for app, name in names}
    blog, shop = (replace(ROUTE, service=f"{app}_site", app=app, domain=f"{app}.test") for app in ("blog", "shop"))
    old = encoded({keys.DESIRED_SERVICES: {"services": specs}, keys.ROUTES: {"routes": [blog, shop]}})
    web = replace(specs["shop_web"], user="new") if change == "spec" else specs["shop_web"]
    served = (blog, shop if change == "spec" else replace(shop, allow_from=("10.1.0.0/16",)))
    agree = change != "route on one load balancer"
    hosts = {
        "w1": HostDiskState(7, {"blog_web": specs["blog_web"], "shop_web": web}),
        "b1": HostDiskState(routes=served),
        "b2": HostDiskState(routes=served if agree else ()),
    }
    balancers = {f"b{n}": ClusterHost(address=f"10.9.{n}.1", roles=("loadbalancer",)) for n in (1, 2)}
    first = merge_keys(
        kv_view(encoded({keys.DESIRED_HOSTS: DesiredHosts(range="10.9.0.0/16", hosts=balancers)})), kv_view(old), hosts
    )
    for result in (first, merge_keys(kv_view(first), kv_view(old), hosts)):
        published = parse_published(kv_view(result))
        assert published.services == application_in(parse_published(kv_view(old)), "blog").specs
        assert published.unreadable == {name: app for app, name in names if app == "shop"}
        assert (keys.ROUTES in result) == agree
        assert (published if agree else with_served_routes(published, served)).routes == served
    assert parse_published(kv_view(merge_keys(kv_view(old), kv_view(old), hosts))).services == specs


@pytest.mark.parametrize(
    ("recorded", "w2", "expected_host"),
    [("w2", {"db": DB}, "w2"), ("w2", {}, ""), (None, {"db": DB}, ""), ("w1", {}, "w1")],
)
@pytest.mark.parametrize("running", [False, True])
def test_worker_cannot_take_over_a_volume(
    recorded: str | None, w2: dict[str, Any], expected_host: str, running: bool
) -> None:
    record = encoded({keys.VOLUMES.of("data"): {"host": recorded, "hold": None}}) if recorded else {}
    current = {**SNAPSHOT, **record} if running else {}
    result = merge_keys(kv_view(current), kv_view(record), {"w1": HostDiskState(9, {"db": DB}), "w2": HostDiskState(7, w2)})
    assert json.loads(result[VOLUME_KEY])["host"] == expected_host
    assert disputed_volumes(kv_view(result)) == ([] if expected_host else ["data"])


@pytest.mark.parametrize(("zone", "expected_host"), [("private", "w1"), ("public", "")])
def test_sole_claim_to_a_volume_needs_the_labels_of_its_services(zone: str, expected_host: str) -> None:
    worker = ClusterHost(address="10.9.1.1", roles=("worker",), labels={"zone": zone})
    current = encoded({keys.DESIRED_HOSTS: DesiredHosts(range="10.9.0.0/16", hosts={"w1": worker})})
    old = encoded({keys.DESIRED_SERVICES: {"services": {"db": replace(DB, labels={"zone": "private"})}}})
    forged = HostDiskState(9, {"other": replace(DB, name="other")})
    assert merged(current, old, w1=forged)[VOLUME_KEY]["host"] == expected_host


@pytest.mark.parametrize(
    "override",
    [
        {"volumes": 1},
        {"volumes": [{}]},
        {"volumes": [{"source": "a/b", "target": "/d"}]},
        {"replicas": 1},
        {"name": "other"},
        {"slot": 2},
        {"port": 70000},
        {"networks": ["a b"]},
        {"env": {"A": "x" * 400_000}},
    ],
)
def test_specs_that_would_crash_the_primary_are_dropped(override: dict[str, Any]) -> None:
    stored = from_data(Assignment, {"epoch": 7, "services": {"db": {**to_data(DB), **override}}})
    assert merged({}, {}, w1=HostDiskState(7, stored.services))[ASSIGNMENT_KEY]["services"] == {}


def test_drain_is_restored_only_on_new_managers() -> None:
    """New managers must not refill a drained host. On a running cluster, a missing key means that the drain has ended."""
    old = encoded(
        {keys.DRAINS.of("w3"): {"reason": "disk replacement"}, keys.ROLLING_OPERATIONS + "reboot": {"hosts": {"w3": {}}}}
    )
    assert merged({}, old) == {**{key: json.loads(value) for key, value in old.items()}, keys.EPOCH: RESTORE_EPOCH_GAP}
    assert merged(encoded({keys.DESIRED_SERVICES: {}}), old) == {keys.EPOCH: RESTORE_EPOCH_GAP}


def test_snapshot_audit_records_do_not_overwrite_current_ones() -> None:
    """New managers get the snapshot's records in addition to their own."""
    old, current = (
        encoded({keys.AUDIT + "1": {"ended": None}, keys.AUDIT + "2": {}}),
        encoded({keys.AUDIT + "1": {"ended": 3.0}}),
    )
    assert merged(current, old) == {keys.AUDIT + "1": {"ended": 3.0}, keys.AUDIT + "2": {}, keys.EPOCH: RESTORE_EPOCH_GAP}


def test_current_assignment_wins_over_the_workers_disk() -> None:
    """The worker may not have received its newest assignment yet."""
    current = encoded({keys.EPOCH: 8, keys.ASSIGNMENTS.of("w1"): {"epoch": 8, "services": {}}})
    assert merged(current, {}, w1=HostDiskState(7, {"db": DB})) == {
        keys.EPOCH: 8 + RESTORE_EPOCH_GAP,
        ASSIGNMENT_KEY: {"epoch": 8, "services": {}},
        keys.DESIRED_SERVICES: {"services": {"db": {"app": "default"}}},
    }


@pytest.mark.parametrize(
    ("current", "old", "expected"),
    [
        ("done", "done", "old"),
        ("running", "done", "current"),
        ("done", "running", "current"),
        (None, "running", None),
        (None, "done", "old"),
    ],
)
def test_running_release_command_is_neither_aborted_nor_restored(
    current: str | None, old: str, expected: str | None
) -> None:
    """A finished record belongs to the restored version. A running one in the snapshot must not restart the command."""
    key = keys.RELEASES.of("api")
    stores = [
        {key: json.dumps({"state": state, "of": source}).encode()} if state else {}
        for state, source in ((current, "current"), (old, "old"))
    ]
    assert merged(stores[0], stores[1]).get(key, {}).get("of") == expected


def test_new_managers_start_from_the_workers_epoch() -> None:
    """Workers would ignore a primary with epoch 1. Managers that have a stored epoch need no initial one."""
    workers = {"w1": HostDiskState(7, {"db": DB}), "w2": HostDiskState(6, {})}
    assert initial_epoch(workers, ["m1", "m2"]) == 7 + NEW_MANAGERS_EPOCH_GAP
    assert initial_epoch({**workers, "m1": HostDiskState(7)}, ["m1", "m2"]) is None
    assert initial_epoch({"w1": HostDiskState(0)}, ["m1"]) is None


def test_workers_are_orphaned_if_consul_has_no_state() -> None:
    """They run services, but Consul has neither their assignments nor any published services."""
    hosts = {"w1": HostDiskState(7, {"db": DB}), "w2": HostDiskState(7, {}), "m1": HostDiskState(9)}
    assert find_orphaned_workers(kv_view({}), hosts) == ["w1"]
    assert find_orphaned_workers(kv_view(encoded({keys.DESIRED_SERVICES: {}})), hosts) == []
    assert find_orphaned_workers(kv_view(encoded({keys.ASSIGNMENTS.of("w1"): {"epoch": 107, "services": {}}})), hosts) == []


def test_service_files_of_the_snapshot_and_of_the_running_versions_are_kept() -> None:
    current, old = {"nexus-files/shop/new/0": b"1"}, {"nexus-files/shop/old/0": b"2"}
    assert merge_keys(kv_view(current), kv_view(old), {}).items() >= (current | old).items()


def test_registry_login_and_its_digest_are_restored_together_unless_there_is_a_current_one() -> None:
    names = (f"{keys.SERVICE_FILES}shop/r.test.login/0", f"{keys.LOGINS}shop/r.test.login")
    old, rotated = dict.fromkeys(names, b'"old"'), dict.fromkeys(names, b'"new"')
    assert merge_keys(kv_view({}), kv_view(old), {}).items() >= old.items()
    assert merge_keys(kv_view(rotated), kv_view(old), {}).items() >= rotated.items()


def test_restored_application_gets_its_backup_policies_back() -> None:
    def stored(*apps: str) -> dict[str, bytes]:
        published = published_applications(*(parse_application(app, db=entry()) for app in apps), cluster=BOTH)
        return encoded({keys.DESIRED_SERVICES: {"services": published.services}, keys.BACKUP_POLICIES: published.backups})

    for current in (stored("blog"), stored()):
        assert {*merged(current, stored("blog", "shop"))[keys.BACKUP_POLICIES]["volumes"]} == {"blog_data", "shop_data"}
