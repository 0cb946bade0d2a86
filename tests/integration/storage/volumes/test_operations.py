"""Tests for moving, backing up, restoring and removing volumes, with real scripts over real SSH."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError, InputError, LockLostError
from fabfile.common.refusals import Refusal
from fabfile.storage.backups.backup import back_up_to_file
from fabfile.storage.backups.backup_file import TRAILER_SIZE
from fabfile.storage.backups.restore import prepare_restore, restore_volume
from fabfile.storage.volumes import operations as volumes_operations
from fabfile.storage.volumes.checks import plan_removal
from fabfile.storage.volumes.removal import remove_volume
from fabfile.storage.volumes.transfer import run_volume_script
from nexus_agents.protocol import keys
from nexus_agents.protocol.backup_runs import ExportRequest
from nexus_agents.protocol.backups import SnapshotKind
from tests.support import unusual_files
from tests.support.hosts.script_host import tree
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, volume_hosts
from tests.support.polling import wait_for
from tests.support.refusals import refused

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
SPEC = {
    "name": "db",
    "revision": "r1",
    "stop_timeout": 1,
    "volumes": [{"source": "data", "target": "/data", "read_only": False}],
}


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[VolumeHosts]:
    """Yield two hosts. The volume `data` is placed on w1 and contains unusual files."""
    with volume_hosts(tmp_path) as hosts:
        unusual_files.create_files(hosts.volume_dir("w1", "data"))
        hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": None})
        yield hosts


def move(hosts: VolumeHosts, host: str) -> None:
    context = hosts.context("data")
    placement = context.survey.placements["data"]
    if placement.host == host:
        volumes_operations.clean_up_interrupted(context, placement)
    else:
        volumes_operations.move_volume(context, placement, host)


def test_move_preserves_content_and_metadata(hosts: VolumeHosts) -> None:
    """This includes hard links and sparse files. One write both changes the placement and clears the hold."""
    before, used = tree(hosts.volume_dir("w1", "data")), hosts.volume_dir("w1", "data/sparse").stat().st_blocks
    move(hosts, "w2")
    assert tree(hosts.volume_dir("w2", "data")) == before
    info = hosts.volume_dir("w2", "data").stat()
    assert (info.st_mode & 0o7777, info.st_uid, info.st_gid) == (0o750, 999, 998)
    assert hosts.volume_dir("w2", "data/program").stat().st_nlink == 2
    assert hosts.volume_dir("w2", "data/sparse").stat().st_blocks <= used + 8
    assert hosts.names("w2") == ["data"]
    (old_copy,) = hosts.names("w1")
    assert old_copy.startswith("data.moved-")
    assert tree(hosts.volume_dir("w1", old_copy)) == before
    held, moved = hosts.consul.written[-2:]
    assert (held["host"], held["hold"]["reason"].split()[0]) == ("w1", "volume.test")
    assert moved == {"host": "w2", "hold": None}


def assign(hosts: VolumeHosts, services: dict[str, Any]) -> None:
    file = hosts.root / "w1/nexus-worker/assignments.json"
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({"epoch": 1, "services": services}))


def test_move_waits_until_service_is_unassigned(hosts: VolumeHosts) -> None:
    """An assigned service counts as running, because the worker would start it after a reboot."""
    assign(hosts, {"db": SPEC})

    def stop() -> None:
        wait_for(lambda: "w1: db is still assigned" in hosts.messages)
        assert (hosts.placement("data") or {}).get("hold")
        assert hosts.names("w2") == []
        hosts.volume_dir("w1", "data/last").write_text("words")
        assign(hosts, {})

    stopping = threading.Thread(target=stop)
    stopping.start()
    move(hosts, "w2")
    stopping.join()
    assert hosts.volume_dir("w2", "data/last").read_text() == "words"
    assert "w1: db is still assigned" in hosts.messages


def test_move_times_out_if_service_does_not_stop(hosts: VolumeHosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the service, and the hold is cleared."""
    monkeypatch.setattr("fabfile.storage.volumes.users.STOP_GRACE_PERIOD", 0.5)
    assign(hosts, {"db": SPEC})
    with pytest.raises(HostError, match=r"data is still in use after .* s: db is still assigned"):
        move(hosts, "w2")
    assert hosts.placement("data") == {"host": "w1", "hold": None}
    assert (hosts.names("w1"), hosts.names("w2")) == (["data"], [])


@pytest.mark.slow_variants
@pytest.mark.parametrize("lost", ["w1", "w2"])
def test_lost_connection_during_move_changes_nothing(hosts: VolumeHosts, lost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partial copy never becomes the volume, and running the command again completes the move."""
    before = tree(hosts.volume_dir("w1", "data"))
    add, disconnects = volumes_operations.TransferProgress.add, list[bool]()

    def add_and_disconnect(self: Any, chunk: bytes) -> None:
        add(self, chunk)
        if self.done > 1_000_000 and not disconnects:
            disconnects.append(True)
            while not hosts.names("w2"):  # this chunk has not been sent yet, so the copy is incomplete
                time.sleep(0.01)
            hosts.servers[lost].drop()

    with monkeypatch.context() as patch:
        patch.setattr(volumes_operations.TransferProgress, "add", add_and_disconnect)
        with pytest.raises(HostError) as caught:
            move(hosts, "w2")
        assert caught.value.host == lost
    assert hosts.placement("data") == {"host": "w1", "hold": None}
    assert "data" not in hosts.names("w2")
    move(hosts, "w2")
    assert tree(hosts.volume_dir("w2", "data")) == before
    assert hosts.names("w2") == ["data"]


def test_move_to_own_host_cancels_a_pending_restore(hosts: VolumeHosts) -> None:
    hosts.consul.put(keys.PENDING_RESTORES.of("data"), {})
    move(hosts, "w1")
    assert keys.PENDING_RESTORES.of("data") not in hosts.consul.entries


def partial_copy(hosts: VolumeHosts) -> str:
    unusual_files.create_files(hosts.volume_dir("w2", ".incoming-data-0123"), size=10)
    return "w1"


def placement_not_updated(hosts: VolumeHosts) -> str:
    shutil.copytree(hosts.volume_dir("w1", "data/closed"), hosts.volume_dir("w2", "data/x"))
    return "w1"


def old_copy_not_renamed(hosts: VolumeHosts) -> str:
    subprocess.run(["cp", "-a", hosts.volume_dir("w1"), hosts.volume_dir("w2")], check=True)
    return "w2"


@pytest.mark.slow_variants
@pytest.mark.parametrize("interrupted_state", [partial_copy, placement_not_updated, old_copy_not_renamed])
@pytest.mark.parametrize("target_host", ["w2", "w1"])
def test_killed_move_can_be_completed_or_reverted(
    hosts: VolumeHosts, interrupted_state: Callable[[VolumeHosts], str], target_host: str
) -> None:
    """For each state that `kill -9` can leave, a move to either host ends with intact data."""
    before, placed_on = tree(hosts.volume_dir("w1", "data")), interrupted_state(hosts)
    hold = {"reason": "volume.move data w2", "since": 1.5} if placed_on == "w1" else None
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": placed_on, "hold": hold})
    move(hosts, target_host)
    assert hosts.placement("data") == {"host": target_host, "hold": None}
    assert tree(hosts.volume_dir(target_host, "data")) == before
    other = hosts.names("w1" if target_host == "w2" else "w2")
    assert all(name.startswith("data.moved-") for name in other)


def test_copy_that_fails_verification_is_discarded(hosts: VolumeHosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """The corrupted file keeps its size and modification time."""
    compare = volumes_operations._verify_copy

    def corrupt_and_verify(source: Any, target: Any, name: str, copy_id: str) -> None:
        file = hosts.volume_dir("w2", f".incoming-{name}-{copy_id}/random")
        original = file.stat()
        with file.open("r+b") as out:
            out.write(b"\0\0\0\0")
        os.utime(file, ns=(original.st_atime_ns, original.st_mtime_ns))
        compare(source, target, name, copy_id)

    monkeypatch.setattr(volumes_operations, "_verify_copy", corrupt_and_verify)
    with pytest.raises(HostError, match="w2: the copy of data does not match"):
        move(hosts, "w2")
    assert (hosts.placement("data"), hosts.names("w2")) == ({"host": "w1", "hold": None}, [])


def backup(hosts: VolumeHosts, live: bool = False) -> bytes:
    context, chunks = hosts.context("data"), list[bytes]()
    back_up_to_file(context, context.survey.placements["data"], ExportRequest(live=live), chunks.append)
    return b"".join(chunks)


def restore(hosts: VolumeHosts, saved: bytes, host: str = "") -> None:
    context = hosts.context("data")
    restore_volume(context, prepare_restore(context, "data", SnapshotKind.FILES, host=host), [saved])


@pytest.mark.slow_variants
@pytest.mark.parametrize("live", [False, True])
def test_restore_reproduces_backup_and_keeps_replaced_data(hosts: VolumeHosts, live: bool) -> None:
    before, written = tree(hosts.volume_dir("w1", "data")), len(hosts.consul.written)
    saved = backup(hosts, live)
    assert len(hosts.consul.written) == written
    hosts.volume_dir("w1", "data/random").write_text("newer")
    restore(hosts, saved)
    assert tree(hosts.volume_dir("w1", "data")) == before
    data, replaced = hosts.names("w1")
    assert data == "data"
    assert replaced.startswith("data.replaced-")
    assert hosts.volume_dir("w1", f"{replaced}/random").read_text() == "newer"
    assert hosts.placement("data") == {"host": "w1", "hold": None}
    assert hosts.context().placements.all()["data"].restore_id


@pytest.mark.slow_variants
@pytest.mark.parametrize("length", [20, 2_000_000, -1, -TRAILER_SIZE])
def test_truncated_backup_replaces_nothing(hosts: VolumeHosts, length: int) -> None:
    """This includes a complete archive that lacks only the checksum trailer."""
    before, saved = tree(hosts.volume_dir("w1", "data")), backup(hosts)
    written = len(hosts.consul.written)
    with pytest.raises(InputError, match="backup"):
        restore(hosts, saved[:length])
    assert len(hosts.consul.written) == written, "the services were stopped"
    assert tree(hosts.volume_dir("w1", "data")) == before
    assert (hosts.names("w1"), hosts.placement("data")) == (["data"], {"host": "w1", "hold": None})


def test_full_local_disk_is_not_reported_as_host_error(hosts: VolumeHosts) -> None:
    def write_to_full_disk(_: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    context = hosts.context("data")
    with pytest.raises(OSError, match="No space left"):
        back_up_to_file(context, context.survey.placements["data"], ExportRequest(), write_to_full_disk)
    assert hosts.placement("data") == {"host": "w1", "hold": None}


@pytest.mark.slow
def test_removed_volume_can_be_restored_on_another_host(hosts: VolumeHosts) -> None:
    """Removal deletes the data and the placement. Only a successful restore creates a new placement."""
    before, saved = tree(hosts.volume_dir("w1", "data")), backup(hosts)
    context = hosts.context("data")
    remove_volume(context, context.survey.directories[0], context.survey.placements["data"])
    assert (hosts.names("w1"), hosts.placement("data")) == ([], None)
    with pytest.raises(InputError):
        restore(hosts, saved[:-1], "w2")
    assert (hosts.names("w2"), hosts.placement("data")) == ([], None)
    restore(hosts, saved, "w2")
    assert tree(hosts.volume_dir("w2", "data")) == before
    assert hosts.placement("data") == {"host": "w2", "hold": None}


def test_remove_deletes_volume_markers(hosts: VolumeHosts) -> None:
    """The volume can then start empty on any worker. Removing a copy deletes only that host's marker."""
    unrelated = {keys.VOLUME_MARKERS.of("w1", "data2"), keys.REPORTS.of("w1")}
    for key in {*unrelated, keys.VOLUME_MARKERS.of("w1", "data"), keys.VOLUME_MARKERS.of("w2", "data")}:
        hosts.consul.put(key, True)
    hosts.volume_dir("w2", "data").mkdir(parents=True)
    for host, expected in (("w2", {*unrelated, keys.VOLUME_MARKERS.of("w1", "data")}), ("", unrelated)):
        context = hosts.context("data")
        remove_volume(context, *plan_removal(context.survey, "data", host))
        assert {key for key in hosts.consul.entries if key.startswith(keys.REPORTS)} == expected


@pytest.mark.slow
def test_volume_of_dead_host_can_be_restored_elsewhere(hosts: VolumeHosts) -> None:
    """Here the host is in neither the inventory nor the cluster."""
    before, saved = tree(hosts.volume_dir("w1", "data")), backup(hosts)
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w9", "hold": None})
    hosts.volume_dir("w1", "data").rename(hosts.root / "elsewhere")
    restore(hosts, saved, "w2")
    assert tree(hosts.volume_dir("w2", "data")) == before
    assert hosts.placement("data") == {"host": "w2", "hold": None}


def test_remove_refuses_volume_of_assigned_service(hosts: VolumeHosts) -> None:
    assign(hosts, {"db": SPEC})
    context = hosts.context("data")
    with refused(Refusal.VOLUME_IN_USE, naming=("data", "w1", "db")):
        remove_volume(context, context.survey.directories[0], context.survey.placements["data"])
    assert hosts.names("w1") == ["data"]


def test_move_refuses_concurrently_changed_placement(hosts: VolumeHosts) -> None:
    """Another operator changed it between the survey and the lock."""
    context = hosts.context("data")
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w2", "hold": None})
    with refused(Refusal.CONCURRENT_CHANGE):
        volumes_operations.move_volume(context, context.survey.placements["data"], "w2")
    assert hosts.placement("data") == {"host": "w2", "hold": None}


@pytest.mark.parametrize(
    ("names", "applications"),
    [
        (["shop-pr-1_data"], ["shop-pr-1"]),
        (["shop-pr-1_data.replaced-20260101T000000Z"], ["shop-pr-1"]),
        (["shop-pr-1_new"], ["shop-pr-1"]),
        (["pg_data.moved-20260101T000000Z"], ["default"]),
        (["unknown_data"], ["default", "unknown"]),
        (["shop-pr-1_new", "data"], ["default", "shop-pr-1"]),
    ],
)
def test_only_the_owners_are_locked(hosts: VolumeHosts, names: list[str], applications: list[str]) -> None:
    hosts.consul.put(keys.APPLICATIONS + "shop-pr-1", {"volumes": ["shop-pr-1_data"]})
    hosts.consul.put(keys.APPLICATIONS + "default", {"volumes": ["pg_data"]})
    with hosts.context("data").locked(*names):
        assert list(hosts.consul.locks.values()) == [keys.APPLICATION_LOCKS + app for app in applications]
        assert not (hosts.root / "run/nexus/lock").exists()
    assert not hosts.consul.locks


def test_command_that_lost_its_lock_changes_no_data(hosts: VolumeHosts) -> None:
    with hosts.context("data").locked("data"):
        hosts.consul.locks.clear()
        with pytest.raises(LockLostError):
            run_volume_script(hosts.session["w1"], "drop", "data")
    assert hosts.names("w1") == ["data"]


def test_cleanup_leaves_the_incoming_copy_of_another_application(hosts: VolumeHosts) -> None:
    for name in (".incoming-data-0a1b", ".incoming-data-staging_files-0a1b"):
        hosts.volume_dir("w2", name).mkdir(parents=True)
    move(hosts, "w1")
    assert hosts.names("w2") == [".incoming-data-staging_files-0a1b"]


def test_adopt_changes_placement_without_copying(hosts: VolumeHosts) -> None:
    """The host was renamed. A copy on another host is set aside, unless it is in use."""
    before = tree(hosts.volume_dir("w1", "data"))
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "old", "hold": None})
    unusual_files.create_files(hosts.volume_dir("w2", "data"), size=10)
    context = hosts.context("data")
    placement = context.survey.placements["data"]
    assert context.survey.can_adopt(placement, "w1")
    assign(hosts, {"db": SPEC})
    with refused(Refusal.VOLUME_IN_USE, naming=("data", "w1")):
        volumes_operations.adopt_volume(context, placement, "w2")
    volumes_operations.clean_up_interrupted(context, volumes_operations.adopt_volume(context, placement, "w1"))
    assert hosts.placement("data") == {"host": "w1", "hold": None}
    assert tree(hosts.volume_dir("w1", "data")) == before
    assert [name.partition("-")[0] for name in hosts.names("w2")] == ["data.moved"]


def test_remove_deletes_placement_on_removed_host(hosts: VolumeHosts) -> None:
    hosts.consul.put(keys.VOLUMES.of("gone"), {"host": "old", "hold": None})
    context = hosts.context("gone")
    remove_volume(context, *plan_removal(context.survey, "gone", ""))
    assert hosts.placement("gone") is None


def test_symlink_is_refused_before_services_stop(hosts: VolumeHosts) -> None:
    hosts.volume_dir("w1", "data").rename(hosts.root / "w1/elsewhere")
    hosts.volume_dir("w1", "data").symlink_to("../elsewhere")
    context, writes = hosts.context("data"), len(hosts.consul.written)
    placement = context.survey.placements["data"]
    with refused(Refusal.VOLUME_LAYOUT_UNSAFE, naming=("symlink", "/var/lib/elsewhere")):
        volumes_operations.move_volumes(context, [placement], "w2")
    with refused(Refusal.VOLUME_LAYOUT_UNSAFE, naming="symlink"):
        restore(hosts, b"")
    with refused(Refusal.VOLUME_LAYOUT_UNSAFE, naming="symlink"):
        remove_volume(context, *plan_removal(context.survey, "data", ""))
    assert len(hosts.consul.written) == writes
