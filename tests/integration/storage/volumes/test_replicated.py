"""Tests for the `volume.*` commands on a volume that the members of a database replicate, over real SSH."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.storage.backups.restore import prepare_restore, restore_volume
from fabfile.storage.backups.restore_plan import is_in_place
from fabfile.storage.volumes import postgres
from fabfile.storage.volumes.checks import plan_move, plan_removal
from fabfile.storage.volumes.model import list_volume_states
from fabfile.storage.volumes.rename import prepare_rename
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import SnapshotInfo, SnapshotKind
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.restores import PendingRestore
from tests.integration.storage.volumes import test_commands
from tests.support.cli_types import RunCli
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount
from tests.support.refusals import refused
from tests.support.samples.replicated_volume import GENERATION, database_specs

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
hosts = test_commands.hosts


def replicate(hosts: VolumeHosts, second: str = "w2") -> None:
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": to_data(database_specs("w1", second, ""))})
    for host in ("w1", "w2"):
        hosts.volume_dir(host, "data").mkdir(parents=True, exist_ok=True)
        hosts.volume_dir(host, "data/note").write_text("newer")


@pytest.fixture
def file(hosts: VolumeHosts, run_cli: RunCli) -> str:
    """Return a backup from before the volume was replicated."""
    hosts.volume_dir("w1", "data/note").write_text("saved")
    assert run_cli("volume.backup", "data", "saved.gz", "--live")[0] == 0
    replicate(hosts)
    return "saved.gz"


def assert_restored(hosts: VolumeHosts, host: str) -> None:
    (generation,) = {spec.generation for spec in hosts.context().survey.specs}
    assert int(hosts.volume_dir(host, "data/.nexus-seed").read_text()) == generation > GENERATION
    assert hosts.volume_dir(host, "data/note").read_text() == "saved"
    assert hosts.placement("data") == {"host": host, "hold": None}


def test_copies_are_one_volume_and_cannot_be_changed_alone(hosts: VolumeHosts, run_cli: RunCli) -> None:
    replicate(hosts)
    (row,) = json.loads(run_cli("volume.list", "--json")[1])
    assert (row["host"], row["services"], row["ok"]) == ("w1", ["db"], True)
    context = hosts.context()
    for host in ("", "w1", "w2"):
        with refused(Refusal.VOLUME_REPLICATED):
            plan_removal(context.survey, "data", host)
        with refused(Refusal.VOLUME_REPLICATED):
            plan_move(context.survey, hosts.session.cluster, "data", host)
    with refused(Refusal.VOLUME_REPLICATED):
        prepare_rename(context, "data", "other")
    assert (run_cli("volume.backup", "data", "x.gz", "--files", "--live")[0], Path("x.gz").exists()) == (1, False)


def test_copy_of_a_former_member_can_be_removed_but_not_restored(hosts: VolumeHosts) -> None:
    replicate(hosts, second="")
    context = hosts.context()
    assert [(state.host, state.ok) for state in list_volume_states(context.survey)] == [("w1", True), ("w2", False)]
    assert plan_removal(context.survey, "data", "w2") == (context.survey.directory("data", "w2"), None)
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED, naming="w2"):
        prepare_restore(context, "data", SnapshotKind.FILES, host="w2")


def test_releasing_a_hold_keeps_all_copies(hosts: VolumeHosts, run_cli: RunCli) -> None:
    replicate(hosts)
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": {"reason": "volume.restore data"}})
    assert run_cli("volume.move", "data", "w1")[0] == 0
    assert (hosts.placement("data")["hold"], hosts.names("w2")) == (None, ["data"])


def test_finished_restore_is_not_repeated_after_the_backups_have_moved(hosts: VolumeHosts) -> None:
    replicate(hosts)
    snapshot = SnapshotInfo(id="a", at=1)
    pending = PendingRestore(options=(), at=1, host="w2", destination="a", snapshot=snapshot, had_data=True, committed=True)
    assert is_in_place(pending, hosts.context().survey, "data")


@pytest.mark.slow
def test_restore_uses_another_member_if_the_recorded_host_is_lost(hosts: VolumeHosts, file: str, run_cli: RunCli) -> None:
    hosts.consul.members["w1"] = False
    assert run_cli("volume.restore", "data", file, "--yes")[0] == 0
    assert_restored(hosts, "w2")


@pytest.mark.slow
def test_restore_tolerates_moved_backups_but_not_changed_members(hosts: VolumeHosts, file: str) -> None:
    context = hosts.context()
    plan = prepare_restore(context, "data", SnapshotKind.FILES)

    def content() -> Iterator[bytes]:
        hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w2", "hold": None})
        yield Path(file).read_bytes()

    restore_volume(context, plan, content())
    assert_restored(hosts, "w1")
    with refused(Refusal.CONCURRENT_CHANGE):
        restore_volume(context, plan, content())
    assert_restored(hosts, "w1")


@pytest.mark.slow
@pytest.mark.parametrize("step", ["write_seed", "retire_copies"])
def test_interrupted_restore_stays_held_and_can_be_repeated(
    hosts: VolumeHosts, file: str, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def disconnect(*_: object) -> None:
        raise HostError("w1", "the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(postgres, step, disconnect)
        patch.setattr("fabfile.storage.volumes.operations.old_copy_suffix", lambda _: "replaced-earlier")
        assert run_cli("volume.restore", "data", file, "--yes")[0] == 1
    assert hosts.placement("data")["hold"]
    assert run_cli("volume.restore", "data", file, "--yes")[0] == 0
    assert_restored(hosts, "w1")
    (retired,) = hosts.names("w2")
    assert (retired.partition("-")[0], hosts.volume_dir("w2", f"{retired}/note").read_text()) == ("data.replaced", "newer")
