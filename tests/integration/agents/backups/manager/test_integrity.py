"""Tests for findings, checks and repairs, with a real Consul, restic and repository server."""

from __future__ import annotations

import io
import os
import tempfile
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.manager import integrity
from nexus_agents.backups.manager.integrity import Job, Outcome
from nexus_agents.backups.manager.retention import DAY, HOUR
from nexus_agents.backups.progress import Progress
from nexus_agents.backups.restic import Restic
from nexus_agents.backups.staging import download
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import CONSUL, BackupPolicies, FindingKind, RepositoryAction, SnapshotInfo, SnapshotKind
from nexus_agents.protocol.ledgers import Rotation
from nexus_agents.protocol.spec import DesiredServices
from tests.integration.agents.backups.manager import test_agent
from tests.integration.agents.backups.manager.test_agent import POLICY, Cluster, kinds
from tests.support.messages import make_spec
from tests.support.polling import wait_for
from tests.support.restic import restic_binary

pytestmark = [pytest.mark.linux, pytest.mark.slow]
cluster = test_agent.cluster


def packs(repository: Path) -> list[Path]:
    """Return the packs by size: the one with the trees is first, and the one with the files' data last."""
    return sorted(repository.glob("data/*/*"), key=lambda path: path.stat().st_size)


def overwrite(path: Path, offset: int = 50) -> None:
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes(16))


DAMAGE: dict[str, Callable[[Path], None]] = {
    "data": lambda repository: overwrite(packs(repository)[-1]),
    "tree": lambda repository: overwrite(packs(repository)[0]),
    "missing pack": lambda repository: packs(repository)[-1].unlink(),
    "truncated pack": lambda repository: os.truncate(packs(repository)[-1], 150_000),
    "index": lambda repository: overwrite(next(repository.glob("index/*"))),
}


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


class Volume:
    """Three files, with a first backup."""

    def __init__(self, cluster: Cluster) -> None:
        cluster.check()
        self.restic, self.repository, self.path = cluster.restic(), cluster.storage / "volume-data", cluster.directory / "v"
        self.path.mkdir()
        for name in "abc":
            (self.path / name).write_bytes(os.urandom(100_000))
        self._parent = ""
        self.first = self.back_up()

    def back_up(self) -> SnapshotInfo:
        tags = [SnapshotKind.FILES.tag]
        upload = self.restic.backup_directory(self.path, exclude="x", tags=tags, parent=self._parent, live=True)
        self._parent = upload.snapshot_id
        return self.restic.confirm(upload.snapshot_id, "w1")

    def restore(self, snapshot: SnapshotInfo, partial: bool = False) -> dict[str, bytes]:
        target = Path(tempfile.mkdtemp(dir=self.path.parent))
        self.omitted = download(self.restic, snapshot.id, target, Progress(io.StringIO()), partial=partial)
        return contents(target)


@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_is_found_by_default_and_repaired(cluster: Cluster, damage: str) -> None:
    volume = Volume(cluster)
    assert cluster.check().last_good == volume.first  # this also fills the manager's cache
    DAMAGE[damage](volume.repository)
    status = cluster.check(HOUR)
    assert (kinds(status), status.last_good) == ([FindingKind.DAMAGED], None)

    cluster.request(RepositoryAction.REPAIR_DATA)
    second = volume.back_up()
    cluster.request(RepositoryAction.REPAIR_SNAPSHOTS)
    status = cluster.request(RepositoryAction.CHECK)
    assert (status.findings, status.last_good, status.incomplete) == ((), second, 0)
    assert volume.restore(volume.first) == volume.restore(second) == contents(volume.path)


def test_a_backup_that_a_repair_cannot_complete_is_never_good(cluster: Cluster) -> None:
    volume = Volume(cluster)
    DAMAGE["data"](volume.repository)
    cluster.check()
    assert kinds(cluster.request(RepositoryAction.ACCEPT)) == [FindingKind.DAMAGED]
    for action in (RepositoryAction.REPAIR_DATA, RepositoryAction.REPAIR_SNAPSHOTS, RepositoryAction.CHECK):
        status = cluster.request(action)
    assert (status.findings, status.last_good, status.incomplete) == ((), None, 1)
    (remains,) = (snapshot for snapshot in volume.restic.snapshots() if snapshot.kind)
    assert len(volume.restore(remains).items() & contents(volume.path).items()) == 2


@pytest.mark.parametrize("damage", ["data", "missing pack", "truncated pack"])
def test_a_partial_restore_has_exactly_the_intact_files(cluster: Cluster, damage: str) -> None:
    volume = Volume(cluster)
    intact = contents(volume.path)
    (volume.path / "large").write_bytes(os.urandom(9 << 20))  # several blobs, so that restic writes a part of it
    os.link(volume.path / "large", volume.path / "link")
    snapshot = volume.back_up()
    DAMAGE[damage](volume.repository)
    with pytest.raises(BackupError):
        volume.restore(snapshot)
    assert (volume.restore(snapshot, partial=True) == intact, volume.omitted) == (True, ["large", "link"])


def test_damage_stops_prunes_and_outlives_the_primary_and_the_ledger(cluster: Cluster) -> None:
    DAMAGE["data"](Volume(cluster).repository)
    cluster.check()
    for _ in range(3):
        cluster.back_up(2 * HOUR)
    cluster.elect("m2")
    cluster.settings = replace(cluster.settings, host="m2")
    status = cluster.check()
    assert (kinds(status), status.count) == ([FindingKind.DAMAGED], 4)
    cluster.consul.transact([{"Verb": "delete", "Key": keys.REPOSITORY_LEDGERS.of("data", "near")}])
    assert cluster.check(DAY).findings == status.findings


def test_consul_snapshots_are_checked(cluster: Cluster) -> None:
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies(destinations=("near",)))
    cluster.put(keys.DESIRED_SERVICES, DesiredServices(services={"db": make_spec("db")}))
    cluster.check()
    DAMAGE["data"](cluster.storage / "consul")
    cluster.check(HOUR)
    assert kinds(cluster.state.status(CONSUL, "near")) == [FindingKind.DAMAGED]


def test_a_rotation_reads_each_pack_once_while_a_backup_runs(cluster: Cluster) -> None:
    volume = Volume(cluster)
    DAMAGE["data"](volume.repository)
    argv = [str(restic_binary()), "--no-cache", "backup", "--stdin-from-command", "/bin/sleep", "600"]
    cluster.spawn(argv, cluster.keyring.credentials("near", "data").environment())
    wait_for(lambda: list(volume.repository.glob("locks/" + "?" * 64)))
    outcomes = [integrity.check(volume.restic, part, 3) for part in range(3)]
    assert (sum(bool(o.damage) for o in outcomes), any(o.is_intact for o in outcomes)) == (1, False)
    rotation = integrity.check_next_part(volume.restic, Rotation(), 1, 0).rotation
    assert rotation
    assert rotation.stored == pytest.approx(300_000, rel=0.1)


def test_a_repository_that_cannot_be_opened_is_not_damaged(cluster: Cluster) -> None:
    cluster.check()
    credentials = cluster.keyring.credentials("near", "data", admin=True)
    for wrong in (replace(credentials, password="wrong"), replace(credentials, login={})):
        with pytest.raises(BackupError):
            integrity.check(Restic(wrong, binary=restic_binary()))


def test_a_long_check_delays_the_prune_but_no_confirmation(cluster: Cluster) -> None:
    cluster.check()
    loop, release = cluster.loop(), threading.Event()
    loop.jobs.start("data", Job(session="an earlier term"), lambda: Outcome(damage=str(release.wait())))
    for _ in range(3):
        cluster.back_up(2 * HOUR)
    assert (loop.step(), cluster.state.status("data", "near").count) == (True, 3)
    release.set()
    status = cluster.finish(loop)
    assert (status.count, status.findings) == (2, ())


def test_a_shorter_retention_deletes_nothing_until_it_is_accepted(cluster: Cluster) -> None:
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies(volumes={"data": replace(POLICY, keep=30 * DAY)}))
    cluster.check()
    for _ in range(6):
        cluster.back_up(DAY)
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies(volumes={"data": POLICY}))
    status = cluster.check()
    assert (kinds(status), status.count) == ([FindingKind.PRUNE_HELD], 6)
    status = cluster.request(RepositoryAction.ACCEPT)
    assert (status.findings, status.count) == ((), 2)
