"""Tests for the `volume.*` commands, on two hosts with real scripts over real SSH."""

from __future__ import annotations

import gzip
import io
import json
import os
from collections.abc import Iterator
from contextlib import redirect_stdout
from hashlib import sha256
from pathlib import Path

import pytest

from fabfile.session.workspace.state import StateDirectory
from fabfile.storage.backups import backup_file
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import SnapshotKind
from tests.support import unusual_files
from tests.support.cli_types import RunCli
from tests.support.hosts.script_host import tree
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, connect, volume_hosts

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
DB = {
    "name": "db",
    "revision": "r1",
    "image": None,
    "user": None,
    "labels": {},
    "replicas": {"all": False},
    "stop_timeout": 1,
    "port": None,
    "volumes": [{"source": "data", "target": "/data", "read_only": False, "shared": False}],
}
DUMP_SERVICES = "services: {db: {image: x, volumes: ['data:/data'], backup: [dump], restore: [load]}}"


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VolumeHosts]:
    with volume_hosts(tmp_path) as hosts:
        unusual_files.create_files(hosts.volume_dir("w1", "data"), size=100_000)
        hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": None})
        (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager, worker]}}\n")
        monkeypatch.chdir(tmp_path)
        monkeypatch.delenv("NEXUS_HOSTS", raising=False)
        monkeypatch.setattr(
            "fabfile.storage.volumes.commands.Session", lambda _: connect(hosts.session.cluster, hosts.consul)
        )  # ignores hosts.yml
        monkeypatch.setattr("fabfile.storage.volumes.downtime.wait_until_converged", lambda *_, **__: True)
        yield hosts


def test_list_exits_nonzero_for_held_volume(hosts: VolumeHosts, run_cli: RunCli) -> None:
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": DB}})
    code, out, _ = run_cli("volume.list", "--json")
    (volume,) = json.loads(out)
    assert (code, volume["name"], volume["host"], volume["services"], volume["state"]) == (0, "data", "w1", ["db"], "in use")
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": {"reason": "volume.move data w2", "since": 1}})
    code, out, _ = run_cli("volume.list")
    assert code == 1
    assert "volume.move data w2" in out


def test_move_to_a_host_that_is_too_small_is_refused(hosts: VolumeHosts, run_cli: RunCli) -> None:
    sizes = {"w1": 2000, "w2": 500}
    workers = {
        name: {"address": f"198.19.{name[1]}.1", "roles": ["worker"], "allocatable_mb": sizes[name]} for name in sizes
    }
    hosts.consul.put(keys.DESIRED_HOSTS, {"range": "198.19.0.0/16", "hosts": workers})
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": DB | {"command": ["db"], "memory_mb": 1000}}})
    written = len(hosts.consul.written)
    code, _, err = run_cli("volume.move", "data", "w2", "--yes")
    assert (code, len(hosts.consul.written)) == (1, written)
    assert "1000 MiB" in err


def test_move_describes_downtime_and_requires_confirmation(hosts: VolumeHosts, run_cli: RunCli) -> None:
    """With --yes, it reports where the old copy is and how long the service was stopped."""
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": DB}})
    written = len(hosts.consul.written)
    code, _, err = run_cli("volume.move", "data", "w2")
    assert code == 1
    assert "to w2, which has " in err
    assert "free: data from w1 (" in err
    assert "db will be stopped temporarily" in err
    assert len(hosts.consul.written) == written
    code, _, err = run_cli("volume.move", "data", "w2", "--yes")
    assert code == 0, err
    assert "data: now placed on w2\nw1: the old copy is saved as data.moved-" in err
    assert "db was stopped for " in err
    assert run_cli("volume.move", "data", "w2")[2] == "data is on w2 already\n"


def test_move_that_clears_hold_waits_for_service(
    hosts: VolumeHosts, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A move to the volume's current host succeeds only once the service is running again."""
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": DB}})
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": {"reason": "volume.move data w2", "since": 1}})
    monkeypatch.setattr("fabfile.storage.volumes.downtime.wait_until_converged", lambda *_, **__: False)
    code, _, err = run_cli("volume.move", "data", "w1", "--yes")
    assert (code, "cleaned up" in err, "db did not become ready" in err) == (1, True, True)


def test_volumes_of_one_service_move_together(hosts: VolumeHosts, run_cli: RunCli) -> None:
    """If the command is interrupted between two volumes, running it again moves the other one."""
    mounts = [{"source": name, "target": f"/{name}"} for name in ("data", "wal")]
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": {**DB, "volumes": mounts}}})
    hosts.consul.put(keys.VOLUMES.of("wal"), {"host": "w1", "hold": None})
    hosts.volume_dir("w1", "wal").mkdir()
    hosts.volume_dir("w1", "wal/file").write_text("log")
    assert run_cli("volume.move", "data", "w2", "--yes")[0] == 0
    assert hosts.names("w2") == ["data", "wal"]
    hosts.volume_dir("w1", "data").mkdir()
    hosts.consul.put(keys.VOLUMES.of("data"), {"host": "w1", "hold": None})
    code, _, err = run_cli("volume.move", "data", "w1", "--yes")
    assert code == 0, err
    assert hosts.placement("wal") == hosts.placement("data") == {"host": "w1", "hold": None}
    assert hosts.volume_dir("w1", "wal/file").read_text() == "log"


def test_dump_needs_a_deployed_service_that_can_load_it(hosts: VolumeHosts, run_cli: RunCli, tmp_path: Path) -> None:
    dump = gzip.compress(b"rows")
    (tmp_path / "rows.gz").write_bytes(dump + backup_file.checksum_trailer(sha256(dump).hexdigest(), SnapshotKind.DUMP))
    (tmp_path / "services.yml").write_text(DUMP_SERVICES)
    assert "no deployed service" in run_cli("volume.restore", "data", "rows.gz", "--yes")[2]
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": DB}})
    assert "add --yes" in run_cli("volume.restore", "data", "rows.gz", "--host", "w2")[2]


def test_failed_dump_leaves_no_file(hosts: VolumeHosts, run_cli: RunCli, tmp_path: Path) -> None:
    (tmp_path / "services.yml").write_text(DUMP_SERVICES)
    code, _, err = run_cli("volume.backup", "data", "rows.gz")
    assert (code, "db is not running" in err, list(tmp_path.glob("*rows*"))) == (1, True, [])


@pytest.mark.slow
def test_files_can_be_backed_up_without_the_agents(hosts: VolumeHosts, run_cli: RunCli, tmp_path: Path) -> None:
    (tmp_path / "lib/nexus/nexus-agents.pyz").unlink()
    (tmp_path / "services.yml").write_text(DUMP_SERVICES)
    assert "add --files" in run_cli("volume.backup", "data", "saved")[2]
    assert run_cli("volume.backup", "data", "saved", "--files", "--yes")[0] == 0
    assert [bool(placement["hold"]) for placement in hosts.consul.written[-2:]] == [True, False]
    assert "its agents are missing" in run_cli("volume.restore", "data", "saved", "--yes")[2]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("volume.restore", "data", "status"), "FILE status"),
        (("volume.restore", "logs", "--yes", "missing"), "FILE missing"),
        (("volume.restore", "data", "", "--yes"), "--file"),
        (("volume.restore", "data", "-", "--at", "1h"), "--at cannot be combined"),
        (("volume.backup", "data", "-", "--json"), "--json cannot be combined"),
        (("volume.backup", "data", "saved", "--to", "nearby"), "--to cannot be combined"),
    ],
)
def test_file_argument_is_never_ignored(run_cli: RunCli, arguments: tuple[str, ...], message: str) -> None:
    code, _, err = run_cli(*arguments)
    assert (code, message in err) == (1, True), err


@pytest.mark.parametrize(
    ("file", "stdout", "is_saved"), [("-", "out", True), ("-", os.devnull, False), (os.devnull, "out", False)]
)
def test_discarded_backup_is_refused_and_not_recorded(
    hosts: VolumeHosts, run_cli: RunCli, file: str, stdout: str, is_saved: bool
) -> None:
    """The record would silence the reminder of `doctor` for a month."""
    with open(stdout, "w") as stream, redirect_stdout(stream):
        code, _, err = run_cli("volume.backup", "data", file, "--live")
    assert bool(StateDirectory(hosts.session.cluster.state).maintenance_history()) == is_saved
    assert (code, os.devnull in err) == ((0, False) if is_saved else (1, True))


def test_move_adopts_existing_data_after_confirmation(hosts: VolumeHosts, run_cli: RunCli) -> None:
    """The placement is corrupt or names a renamed host. `volume.list` and `volume.move` must still work."""
    before = tree(hosts.volume_dir("w1", "data"))
    for entry, message in ((5, "is unknown"), ({"host": "old", "hold": None}, "is old, which is not in hosts.yml")):
        hosts.consul.put(keys.VOLUMES.of("data"), entry)
        assert run_cli("volume.list")[0] == 1
        code, _, err = run_cli("volume.move", "data", "w1")
        assert (code, f"the host of data {message}; w1 has a copy (" in err) == (1, True)
        assert run_cli("volume.move", "data", "w1", "--yes")[0] == 0
        assert hosts.placement("data") == {"host": "w1", "hold": None}
    assert tree(hosts.volume_dir("w1", "data")) == before


@pytest.mark.slow
def test_backup_remove_and_restore_on_another_host(
    hosts: VolumeHosts, run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removal must be confirmed by typing the volume's name."""
    before = tree(hosts.volume_dir("w1", "data"))
    assert run_cli("volume.backup", "data", "data.tar.gz")[0] == 0
    assert "already exists" in run_cli("volume.backup", "data", "data.tar.gz")[2]
    for answer, code, remaining in (("y\n", 1, ["data"]), ("data\n", 0, [])):
        stdin = io.StringIO(answer)
        monkeypatch.setattr(stdin, "isatty", lambda: True)
        monkeypatch.setattr("sys.stdin", stdin)
        assert run_cli("volume.remove", "data")[0] == code
        assert hosts.names("w1") == remaining
    assert "is not placed on a host" in run_cli("volume.restore", "data", "data.tar.gz", "--yes")[2]
    assert run_cli("volume.restore", "data", "data.tar.gz", "--host", "w2", "--yes")[0] == 0
    assert tree(hosts.volume_dir("w2", "data")) == before
    (tmp_path / "data.tar.gz").write_bytes((tmp_path / "data.tar.gz").read_bytes()[:-1])
    assert "incomplete or corrupt" in run_cli("volume.restore", "data", "data.tar.gz", "--yes")[2]


def test_corrupt_spec_blocks_volume_changes(hosts: VolumeHosts, run_cli: RunCli) -> None:
    """The service may use the volume."""
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": {"name": "db", "revision": "r1", "env": 1}}})
    assert "the application default may use a volume" in run_cli("volume.remove", "data", "--yes")[2]
    assert hosts.names("w1") == ["data"]


def test_application_without_specs_blocks_only_its_volumes_and_renames(hosts: VolumeHosts, run_cli: RunCli) -> None:
    """A rename rewrites the specs of all applications, and would drop the unreadable ones."""
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"blog_db": {"app": "blog"}}})
    for command in (("volume.remove", "blog_data"), ("volume.rename", "data", "new")):
        assert "the application blog" in run_cli(*command, "--yes")[2]
    assert run_cli("volume.backup", "data", "data.tar.gz", "--yes")[0] == 0


def test_live_backup_works_without_manager(hosts: VolumeHosts, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    """That is when a backup is needed most. It reports which copy it saves, and refuses to choose between two."""
    monkeypatch.setattr("fabfile.storage.volumes.store.read_published_services", lambda _: None)
    assert "volume.backup --live needs none" in run_cli("volume.backup", "data", "a.tar.gz", "--yes")[2]
    code, _, err = run_cli("volume.backup", "data", "a.tar.gz", "--live")
    assert (code, "saving the copy on w1, changed " in err) == (0, True)
    assert backup_file.verify_backup("a.tar.gz")[1] is SnapshotKind.FILES
    hosts.volume_dir("w2", "data").mkdir(parents=True)
    code, _, err = run_cli("volume.backup", "data", "b.tar.gz", "--live")
    assert (code, "and it is on w1" in err) == (1, True)
