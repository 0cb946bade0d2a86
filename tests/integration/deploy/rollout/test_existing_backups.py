"""Test when the backups of an earlier cluster stop a first deploy."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.deploy.rollout.existing_backups import (
    check_no_earlier_cluster,
    guard_joining_workers,
    guard_recovered_volumes,
    hold_empty_directories,
)
from fabfile.session.consul_client.kv import KvStore
from fabfile.storage.backups.host_runs import HostRunError
from fabfile.storage.backups.model import Backup
from fabfile.storage.backups.repositories import RepositoryContents
from fabfile.storage.volumes.model import AWAITING_RESTORE, Placement
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import Failure, FailureReason, SnapshotInfo
from nexus_agents.protocol.codec import to_data
from tests.support.hosts.volume_hosts import can_mount, volume_hosts
from tests.support.refusals import refused
from tests.support.samples.plans import published_applications
from tests.support.samples.replicated_volume import database_specs
from tests.support.sessions import session_of
from tests.unit.config.test_backups import BOTH, entry, services


def failing(reason: FailureReason) -> RepositoryContents:
    return RepositoryContents(errors={"offsite": HostRunError("m1", Failure(reason=reason))})


@pytest.mark.parametrize("has_run_before", [False, True])
def test_only_empty_repositories_allow_a_start(has_run_before: bool) -> None:
    check_no_earlier_cluster(RepositoryContents(), has_run_before=has_run_before)
    with refused(Refusal.BACKUPS_EXIST):
        check_no_earlier_cluster(
            RepositoryContents([Backup("offsite", SnapshotInfo(id="a", at=1))]), has_run_before=has_run_before
        )
    with refused(Refusal.OTHER_CLUSTER):
        check_no_earlier_cluster(failing(FailureReason.WRONG_KEY), has_run_before=has_run_before)


def test_refusal_names_every_repository_of_another_cluster() -> None:
    errors = {name: HostRunError("m1", Failure(reason=FailureReason.WRONG_KEY)) for name in ("copy1", "copy2")}
    with pytest.raises(RefusedError, match="copy1 and copy2"):
        check_no_earlier_cluster(RepositoryContents(errors=dict(errors)), has_run_before=False)


def test_unreachable_repository_stops_only_a_cluster_that_has_run_before() -> None:
    check_no_earlier_cluster(failing(FailureReason.UNREACHABLE), has_run_before=False)
    with refused(Refusal.BACKUPS_EXIST):
        check_no_earlier_cluster(failing(FailureReason.UNREACHABLE), has_run_before=True)


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_interrupted_restore_leaves_an_empty_directory_held(tmp_path: Path) -> None:
    with volume_hosts(tmp_path) as hosts:
        context = hosts.context()
        waiting = context.placements.write(Placement("data", "w1"), "w1", AWAITING_RESTORE)
        with (
            pytest.raises(KeyboardInterrupt),
            context.locked("data") as lock,
            context.holding(waiting, lock, wait=False) as hold,
        ):
            raise KeyboardInterrupt
        assert context.placements.all()["data"].hold == AWAITING_RESTORE
        assert hold.placements["data"].hold == AWAITING_RESTORE  # what SIGKILL would have left


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_only_the_empty_disk_of_a_joining_worker_is_held(tmp_path: Path) -> None:
    volumes = {"empty": ("w2", "lost+found"), "returned": ("w2", "rows"), "running": ("w1", "lost+found")}
    with volume_hosts(tmp_path) as hosts:
        members = {"w1": {"address": "198.19.1.1", "roles": ["worker"]}}
        hosts.consul.put(keys.DESIRED_HOSTS, {"range": "198.19.0.0/16", "hosts": members})
        for name, (host, content) in volumes.items():
            hosts.volume_dir(host, f"{name}/{content}").mkdir(parents=True)
            hosts.consul.put(keys.VOLUMES.of(name), {"host": host, "hold": None})
        users = services(**{name: entry(source=name) for name in volumes})
        hosts.consul.put(keys.BACKUP_POLICIES, to_data(published_applications(users, cluster=BOTH).backups))
        guard_joining_workers(KvStore([hosts.session["m1"]]), [hosts.session["w1"], hosts.session["w2"]], print)
        assert [name for name in volumes if hosts.placement(name)["hold"]] == ["empty"]


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_replicated_volume_is_held_only_if_no_member_has_data(tmp_path: Path) -> None:
    with volume_hosts(tmp_path) as hosts:
        servers, workers = [hosts.session["m1"]], [hosts.session["w1"], hosts.session["w2"]]
        hosts.consul.put(keys.DESIRED_SERVICES, {"services": to_data(database_specs("w1", "w2", ""))})
        hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": None})
        hosts.volume_dir("w1", "data").mkdir(parents=True)
        hosts.volume_dir("w2", "data/rows").mkdir(parents=True)
        assert hold_empty_directories(KvStore(servers), workers[:1], ["data"]) == []
        assert hold_empty_directories(KvStore(servers), workers, ["data"]) == []
        hosts.volume_dir("w2", "data").rename(tmp_path / "lost")
        hosts.volume_dir("w1", "data").rmdir()
        assert hold_empty_directories(KvStore(servers), workers, ["data"]) == ["data"]


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
@pytest.mark.parametrize("is_placed", [False, True])
def test_recovered_volume_cannot_start_empty_if_the_snapshot_has_no_marker(tmp_path: Path, is_placed: bool) -> None:
    with volume_hosts(tmp_path) as hosts:
        servers, users = [hosts.session["m1"]], services(db=entry(source="data"))
        hosts.consul.put(keys.BACKUP_POLICIES, to_data(published_applications(users, cluster=BOTH).backups))
        if is_placed:
            hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": None})
        guard_recovered_volumes(session_of(servers), [hosts.session["w1"], hosts.session["w2"]])
        marked = [host for host in ("w1", "w2") if KvStore(servers).list_keys(keys.VOLUME_MARKERS.of(host, "data"))]
        assert marked == (["w1"] if is_placed else ["w1", "w2"])
