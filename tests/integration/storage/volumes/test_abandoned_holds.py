"""Test holds whose command loses its lock, with real scripts over SSH, the primary's loop and a real Consul server.

Destroying the command's session is what Consul does after the command was killed, or while its machine is asleep.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from fabfile.common.errors import LockLostError, NexusError, RefusedError
from fabfile.config.model.service import Published, Service, Services
from fabfile.config.placement.capacity import Workload
from fabfile.deploy.release_commands import fetch_undone_releases
from fabfile.session.context import Session
from fabfile.session.ssh import remote
from fabfile.storage.backups import restore
from fabfile.storage.backups.backup import back_up_to_file
from fabfile.storage.volumes import context as volume_context
from fabfile.storage.volumes import operations, plain, rename, store
from fabfile.storage.volumes.context import VolumeContext
from fabfile.storage.volumes.model import VolumeSurvey
from fabfile.storage.volumes.standby import move
from fabfile.storage.volumes.standby.hosts import HostImage
from fabfile.storage.volumes.standby.operations import StandbyVolumes
from fabfile.storage.volumes.standby.plan import StandbySettings, StandbyState
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.backup_runs import ExportRequest
from nexus_agents.protocol.backups import SnapshotKind
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount
from nexus_agents.protocol.standby import ImageState, Snapshot, StandbyRecord
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_network import Primary
from tests.support.consul.real_api import Api
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, connect, volume_hosts

server, primary = test_network.server, test_network.primary
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")]
KEY = keys.VOLUMES.of("data")
FREE = {"host": "w1", "hold": None}


@dataclass
class Cluster:
    """Two workers, of which w1 has the volume `data`."""

    hosts: VolumeHosts
    session: Session
    primary: Primary

    def context(self) -> VolumeContext:
        survey, reachable = store.survey_volumes(self.session, Services())
        return VolumeContext(reachable.reporting_to(self.hosts.messages.append), survey, "volume.test", Services())

    def note(self, host: str = "w1") -> Path:
        return self.hosts.volume_dir(host, "data/note")

    def expire_locks(self) -> None:
        """Check that the hold lasts as long as its lock. Then end the lock, and let the primary act."""
        self.primary.run()
        assert self.primary.get(KEY)["hold"]
        for entry in self.primary.consul.get(f"/v1/kv/{keys.APPLICATION_LOCKS}?recurse")[1]:
            self.primary.consul.put(f"/v1/session/destroy/{entry['Session']}", None)
        self.primary.run()

    def move(self) -> None:
        context = self.context()
        operations.move_volume(context, context.survey.placements["data"], "w2")

    def rename(self) -> None:
        context = self.context()
        plan = rename.prepare_rename(context, "data", "notes")
        assert plan
        with rename.renaming(context, plan, lambda: None):
            pass

    def restore(self, host: str = "w1") -> None:
        context, chunks = self.context(), list[bytes]()
        back_up_to_file(context, context.survey.placements["data"], ExportRequest(live=True), chunks.append)
        restore.restore_volume(context, restore.prepare_restore(context, "data", SnapshotKind.FILES, host=host), chunks)


class GuardedApi(Api):
    """Checks the command's locks before each request, like the client that it replaces."""

    def request(self, *arguments: Any, **options: Any) -> Any:
        remote._check_guards()
        return super().request(*arguments, **options)


@pytest.fixture
def cluster(primary: Primary, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    api: Any = GuardedApi(primary.server)
    (tmp_path / "hosts").mkdir()
    with volume_hosts(tmp_path / "hosts") as hosts, connect(hosts.session.cluster, api) as session:
        monkeypatch.setattr(store, "member_liveness", lambda _: hosts.consul.members)
        hosts.volume_dir("w1", "data").mkdir(parents=True)
        hosts.volume_dir("w1", "data/note").write_text("first")
        primary.put(KEY, FREE)
        yield Cluster(hosts, session, primary)


def after(patch: pytest.MonkeyPatch, module: ModuleType, step: str, action: Callable[[], None], verb: str = "") -> None:
    """Run `action` after a step of the command, or only after the call with this verb of volume.sh."""
    original = getattr(module, step)

    def run(*arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)
        if not verb or arguments[1] == verb:
            action()
        return result

    patch.setattr(module, step, run)


@pytest.mark.parametrize("checks_lock", [True, False], ids=["asleep between requests", "asleep after checking its lock"])
@pytest.mark.parametrize(
    ("command", "module", "step"),
    [
        pytest.param(Cluster.move, operations, "_verify_copy", id="move"),
        pytest.param(Cluster.rename, rename, "wait_until_unused", id="rename"),
        pytest.param(Cluster.restore, volume_context, "wait_until_unused", id="restore"),
        pytest.param(lambda cluster: cluster.restore("w2"), restore, "wait_until_unused", id="restore elsewhere"),
    ],
)
def test_hold_ends_and_a_command_that_wakes_up_changes_no_data(
    cluster: Cluster, command: Callable[[Cluster], None], module: ModuleType, step: str, checks_lock: bool
) -> None:
    def sleep() -> None:
        cluster.expire_locks()
        assert cluster.primary.get(KEY) == FREE
        cluster.note().write_text("written after the release")
        if not checks_lock:
            patch.setattr(remote, "_check_guards", lambda: None)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(NexusError):  # noqa: PT012
        after(patch, module, step, sleep)
        command(cluster)
    assert (cluster.primary.get(KEY), cluster.note().read_text()) == (FREE, "written after the release")
    assert not cluster.note("w2").exists()
    cluster.move()
    assert cluster.note("w2").read_text() == "written after the release"


@pytest.mark.parametrize(
    ("command", "module", "verb"),
    [
        pytest.param(Cluster.move, operations, "commit", id="move"),
        pytest.param(Cluster.rename, rename, "rename", id="rename"),
        pytest.param(Cluster.restore, plain, "commit", id="restore"),
        pytest.param(lambda cluster: cluster.restore("w2"), plain, "commit", id="restore elsewhere"),
    ],
)
def test_hold_stays_once_the_switch_has_begun(
    cluster: Cluster, command: Callable[[Cluster], None], module: ModuleType, verb: str
) -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(LockLostError):  # noqa: PT012
        after(patch, module, "run_volume_script", cluster.expire_locks, verb)
        command(cluster)
    assert cluster.primary.get(KEY)["hold"]["command"] == "volume.test"


def test_hold_of_an_earlier_release_stays_and_keeps_its_start(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    since = round(time.time()) - 3600
    cluster.primary.put(KEY, VolumePlacement(host="w1", hold=VolumeHold(reason="move", since=since, command="volume.test")))
    cluster.primary.run()
    after(monkeypatch, volume_context, "wait_until_unused", cluster.expire_locks)
    with pytest.raises(NexusError):
        cluster.move()
    assert cluster.primary.get(KEY)["hold"]["since"] == since
    assert round((time.monotonic() - cluster.context().placements.stopped_at(["data"])) / 3600) == 1


@pytest.mark.parametrize("is_released", [True, False])
def test_second_run_continues_whether_or_not_the_hold_ends_during_its_prompt(cluster: Cluster, is_released: bool) -> None:
    hold = VolumeHold(reason="move", since=1, command="volume.test", session="ended", releasable=True)
    cluster.primary.put(KEY, VolumePlacement(host="w1", hold=hold))
    context = cluster.context()
    if is_released:
        cluster.primary.run()
    operations.move_volume(context, context.survey.placements["data"], "w2")
    assert (cluster.primary.get(KEY), cluster.note("w2").read_text()) == ({"host": "w2", "hold": None}, "first")


def test_release_keeps_the_fences_and_the_restore_id(primary: Primary) -> None:
    free = VolumePlacement(host="w1", fenced=("w2",), restore_id="abc")
    primary.put(KEY, replace(free, hold=VolumeHold(command="volume.move data w3", session="ended", releasable=True)))
    primary.run()
    assert primary.get(KEY) == {**FREE, "fenced": ["w2"], "restore_id": "abc"}
    assert "hold-ended" in [primary.get(key)["kind"] for key in primary.consul.get(f"/v1/kv/{keys.EVENTS}?keys")[1]]


def test_standby_hold_ends_and_its_command_cannot_switch(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    volumes = StandbyVolumes.of(cluster.context(), "default")
    with volumes.locked() as lock, volumes.holding(["data"], "w1", lock) as hold:
        cluster.expire_locks()
        monkeypatch.setattr(remote, "_check_guards", lambda: None)
        with pytest.raises(RefusedError):
            hold.begin_switch()
        with pytest.raises(RefusedError):
            volumes.change(StandbyRecord(), StandbyRecord(active="w2"), hold.placements.values())
        assert cluster.primary.get(KEY) == FREE


def test_settings_keep_the_generation_and_no_earlier_plan_undoes_them(cluster: Cluster) -> None:
    volumes = StandbyVolumes.of(cluster.context(), "default")
    planned = volumes.change(StandbyRecord(), StandbyRecord(active="w1", standby="w2", volumes=("data",)))
    volumes.change_settings(StandbySettings(is_async=True))
    with pytest.raises(RefusedError):
        volumes.change(planned, replace(planned, active="w2", standby="w1"))
    assert (volumes.read_record(), volumes.read_record().is_async) == (planned, True)


@pytest.mark.parametrize(("copied_at", "is_repeated"), [(900, True), (1200, False)])
def test_promotion_marks_the_release_command_that_the_copy_lacks(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, copied_at: float, is_repeated: bool
) -> None:
    mount = VolumeMount(source="data", target="/data")
    web = ServiceSpec(name="web", revision="r", command=("web",), release=("migrate",), volumes=(mount,))
    volumes = replace(StandbyVolumes.of(cluster.context(), "default"), survey=VolumeSurvey(specs=(web,)))
    record = volumes.change(StandbyRecord(), StandbyRecord(active="w1", standby="w2", volumes=("data",)))
    cluster.primary.put(
        keys.RELEASES.of("web"), ReleaseRecord(revision="r", state=ReleaseState.DONE, at=1000, ended_at=1100)
    )
    copy = ImageState(record=record, copy=Snapshot(sequence=1, token="0" * 16, at=copied_at))
    images = {"w1": HostImage(), "w2": HostImage(exists=True, state=copy, copied=frozenset({"data"}))}
    workload = Workload(hosts={name: ClusterHost(address="10.9.0.1", roles=("worker",)) for name in images})
    promotion = move.plan_standby_move(StandbyState(app="default", record=record, images=images, workload=workload), "w2")
    monkeypatch.setattr(StandbyVolumes, "apply", lambda *_: None)  # these hosts have no images

    assert len(move.describe_missing_releases(volumes, promotion)) == is_repeated
    move.apply_standby_move(volumes, promotion)
    repeated = fetch_undone_releases(volumes.session.store, [Service(name="web", release=web.release)], Published())
    assert (volumes.read_record().active, repeated) == ("w2", ("web",) if is_repeated else ())


@pytest.mark.parametrize("is_serving", [True, False], ids=["switching", "not serving"])
def test_standby_hold_stays(cluster: Cluster, is_serving: bool) -> None:
    volumes = StandbyVolumes.of(cluster.context(), "default")
    with (  # noqa: PT012
        pytest.raises(NexusError),
        volumes.locked() as lock,
        volumes.holding(["data"], "w1", lock, is_serving=is_serving) as hold,
    ):
        if is_serving:
            hold.begin_switch()
        cluster.expire_locks()
    assert cluster.primary.get(KEY)["hold"]
