"""Tests for the scheduling of restore drills, and for the keys that a drill grants."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.config.model.backups import backup_policies
from fabfile.health.backups import backup_notes
from nexus_agents.backups.manager.agent import obsolete_keys
from nexus_agents.backups.manager.drills import CANCEL_INTERVAL, FIRST_DRILL_DELAY, RETRY_INTERVAL, plan_drills
from nexus_agents.backups.manager.key_service import granted_destinations
from nexus_agents.backups.manager.store import State
from nexus_agents.common.manager_client import RequestRefused
from nexus_agents.protocol import keys
from nexus_agents.protocol.backup_health import BackupHealth, BackupState, evaluate_backups
from nexus_agents.protocol.backups import (
    BackupPolicies,
    BackupPolicy,
    DrillAssignment,
    DrillResult,
    Failure,
    FailureReason,
    RepositoryStatus,
    SnapshotInfo,
    SnapshotKind,
    archive_name,
)
from nexus_agents.protocol.hosts import Drain, Pause
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.spec import DesiredServices
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.cluster import make_cluster
from tests.support.samples.plans import parse_application
from tests.support.samples.replicated_volume import database_specs

NOW, DAY = 1e9, 86400
WORKER = ClusterHost(address="127.0.0.1", roles=("worker",), labels={"disk": "ssd"}, architecture="amd64")


class Cluster:
    """Volume `data` is on w1. The keyword arguments change w2."""

    def __init__(self, **w2: Any) -> None:
        policy = BackupPolicy(service="db", every=600, keep=DAY, destinations=("a", "b"), drill_every=DAY)
        status = RepositoryStatus(newest=SnapshotInfo(id="1", at=NOW))
        self.alive, self.now = {"w1", "w2"}, NOW
        self.values: dict[str, object] = {
            keys.BACKUP_POLICIES: BackupPolicies(volumes={"data": policy}),
            keys.DESIRED_HOSTS: DesiredHosts(range="", hosts={"w1": WORKER, "w2": replace(WORKER, **w2)}),
            keys.DESIRED_SERVICES: DesiredServices(
                services={"db": make_spec("db", labels=WORKER.labels, architectures=("amd64",))}
            ),
            keys.VOLUMES.of("data"): VolumePlacement(host="w1"),
            **{keys.REPOSITORY_STATUS.of("data", name): status for name in "ab"},
        }

    @property
    def state(self) -> State:
        return State(kv_view({key: value for key, value in self.values.items() if value is not None}))

    def step(self, seconds: float = 0) -> dict[str, DrillAssignment]:
        self.now += seconds
        self.values.update(plan_drills(self.state, self.alive, self.now))
        return {host: assignment for (host, _), assignment in self.state.drills.items()}

    def report(self, host: str, drill_id: str, failure: Failure | None = None) -> None:
        self.values[keys.DRILL_REPORTS.of(host, "data")] = DrillResult(id=drill_id, host="x", at=NOW * 2, failure=failure)


def test_drills_take_the_destinations_in_turn_and_repeat_a_failed_one() -> None:
    cluster = Cluster()
    first = cluster.step()["w2"]
    cluster.report("w2", first.id)
    assert cluster.step() == cluster.step(DAY - 1) == {}
    second = cluster.step(1)["w2"]
    cluster.report("w2", second.id, Failure())
    assert cluster.step() == {}
    assert [drill.destination for drill in (first, second, cluster.step(RETRY_INTERVAL)["w2"])] == ["a", "b", "b"]
    passed = cluster.state.drill_record("data").passed
    assert passed == DrillResult(id=first.id, host="w2", at=NOW, destination="a", snapshot=first.snapshot)


@pytest.mark.parametrize("w2", [{"labels": {}}, {"architecture": "arm64"}, {"roles": ("manager",)}, {"allocatable_mb": 1}])
def test_the_own_host_drills_if_no_other_can_run_the_service(w2: dict[str, Any]) -> None:
    assert Cluster(**w2).step()["w1"].own_host


@pytest.mark.parametrize(
    ("values", "hosts"),
    [
        ({keys.DRAINS.of("w2"): Drain()}, ["w1"]),
        ({keys.PAUSES.of(keys.ALL_HOSTS): Pause(until=NOW + 60)}, []),
        ({keys.VOLUMES.of("data"): VolumePlacement(host="w1", hold=VolumeHold())}, []),
        ({keys.REPOSITORY_STATUS.of("data", name): RepositoryStatus() for name in "ab"}, []),
    ],
)
def test_drills_avoid_maintenance_and_need_a_backup(values: dict[str, object], hosts: list[str]) -> None:
    cluster = Cluster()
    cluster.values.update(values)
    assert list(cluster.step()) == hosts


def test_a_drill_without_a_matching_result_fails_at_its_deadline() -> None:
    cluster = Cluster()
    drill = cluster.step()["w2"]
    cluster.report("w1", drill.id)
    cluster.report("w2", "earlier")
    assert cluster.step() == {"w2": drill}
    assert cluster.step(drill.deadline - NOW) == {}
    last = cluster.state.drill_record("data").last
    assert (last and last.failure and last.failure.reason) is FailureReason.INTERRUPTED


def test_the_drill_of_a_dead_host_is_reassigned() -> None:
    cluster = Cluster()
    cluster.step()
    cluster.alive.remove("w2")
    cluster.step()
    assert list(cluster.step()) == ["w1"]


def test_a_drill_grants_one_destination_until_its_deadline() -> None:
    cluster = Cluster()
    drill = cluster.step()["w2"]
    assert granted_destinations(cluster.state, "w2", "data", NOW) == ("a",)
    with pytest.raises(RequestRefused):
        granted_destinations(cluster.state, "w2", "data", drill.deadline)


def test_a_proven_restore_is_forgotten_with_its_policy_unless_that_is_unreadable() -> None:
    cluster = Cluster()
    cluster.report("w2", cluster.step()["w2"].id)
    cluster.step()
    assert obsolete_keys(cluster.state) == []
    cluster.values[keys.BACKUP_POLICIES] = {"volumes": {"data": "damaged"}}
    assert obsolete_keys(cluster.state) == []
    cluster.values[keys.BACKUP_POLICIES] = BackupPolicies()
    assert keys.DRILL_RECORDS.of("data") in obsolete_keys(cluster.state)


def test_chaos_hold_blocks_scheduled_drills() -> None:
    cluster = Cluster()
    cluster.values[keys.DRILL_HOLD] = {}
    assert cluster.step() == {}


@pytest.mark.parametrize(("second", "expected"), [("w2", {"w2": "db-2"}), ("w3", {"w1": "db-1"})])
def test_a_group_is_drilled_with_the_member_of_the_chosen_host(second: str, expected: dict[str, str]) -> None:
    cluster = Cluster()
    cluster.values[keys.DESIRED_SERVICES] = DesiredServices(services=database_specs("w1", second, ""))
    assert {host: drill.spec.name for host, drill in cluster.step().items()} == expected


class DatabaseCluster(Cluster):
    """`db` has the `postgres` key, and was just deployed with these `backup` settings."""

    def __init__(self, **backup: object) -> None:
        super().__init__()
        mount = {"source": "data", "target": "/data", "backup": {"to": "a", **backup}}
        services = parse_application("", db={"postgres": 17, "volumes": [mount]})
        self.spec, policy = services.service("db").spec(), backup_policies(make_cluster(w1="worker"), services)["data"]
        self.values[keys.BACKUP_POLICIES] = BackupPolicies(volumes={"data": replace(policy, since=NOW)})
        self.values[keys.DESIRED_SERVICES] = DesiredServices(services={"db": self.spec})

    def drill(self, after: float, reason: FailureReason | None = None) -> BackupState:
        """Check that the next drill starts exactly `after` these seconds, and end it."""
        assert not after or self.step(after - 1) == {}
        ((host, assignment),) = self.step(1).items()
        self.report(host, assignment.id, Failure(reason=reason) if reason else None)
        self.step()
        return self.health.volumes["data"].drill.state

    @property
    def health(self) -> BackupHealth:
        health = evaluate_backups(kv_view(self.state.values), self.now)
        assert health
        return health


def test_database_is_drilled_daily_unless_it_opts_out() -> None:
    cluster = DatabaseCluster()
    assert cluster.drill(FIRST_DRILL_DELAY) is BackupState.OK
    assert cluster.drill(DAY, FailureReason.LOAD_FAILED) is BackupState.FAILED
    assert cluster.drill(DAY, FailureReason.NO_SPACE) is BackupState.FAILED
    assert DatabaseCluster(drill=False).step(9 * DAY) == {}


@pytest.mark.parametrize("reason", [FailureReason.NO_MEMORY, FailureReason.NO_SPACE])
def test_only_a_default_drill_is_skipped_if_its_copy_does_not_fit(reason: FailureReason) -> None:
    cluster = DatabaseCluster()
    assert {cluster.drill(wait, reason) for wait in (FIRST_DRILL_DELAY, *[RETRY_INTERVAL] * 48)} == {BackupState.SKIPPED}
    assert (len(list(backup_notes(cluster.health))), cluster.state.drill_record("data").passed) == (1, None)
    assert cluster.drill(RETRY_INTERVAL) is BackupState.OK
    assert DatabaseCluster(drill="1d").drill(0, reason) is BackupState.FAILED


def test_drill_that_a_restore_or_a_deploy_cancels_is_no_failure() -> None:
    cluster = DatabaseCluster()
    assert cluster.drill(FIRST_DRILL_DELAY, FailureReason.CANCELLED) is BackupState.PENDING
    cluster.report("w2", cluster.step(CANCEL_INTERVAL)["w2"].id, Failure())
    cluster.values[keys.DESIRED_SERVICES] = DesiredServices(services={"db": replace(cluster.spec, revision="new")})
    assert (cluster.step(), cluster.state.drill_record("data").failed) == ({}, {})
    assert cluster.drill(CANCEL_INTERVAL) is BackupState.OK


def test_archive_is_drilled_daily_and_its_dumps_weekly() -> None:
    cluster, kinds = Cluster(), []
    policy = replace(cluster.state.policies.volumes["data"], continuous=DAY)
    point = SnapshotInfo(id="2", at=NOW, kind=SnapshotKind.BASE)
    cluster.values[keys.BACKUP_POLICIES] = BackupPolicies(volumes={"data": policy})
    cluster.values[keys.REPOSITORY_STATUS.of(archive_name("data"), "a")] = RepositoryStatus(newest=point)
    for _ in range(8):
        while assignment := cluster.step().get("w2"):
            kinds.append("base" if assignment.snapshot == point else "dump")
            cluster.report("w2", assignment.id)
            cluster.step(1)
        cluster.now += DAY
    assert kinds == ["base", "dump", *["base"] * 6, "dump", "base"]
    assert not obsolete_keys(cluster.state)
