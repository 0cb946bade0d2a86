"""Tests for staging and the isolated copy. tests/e2e/backups/test_restore_drills.py covers their units."""

from __future__ import annotations

import io
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from nexus_agents.backups import isolated
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.memory import read_unused_mb, require_memory
from nexus_agents.backups.postgres import drill_spec
from nexus_agents.backups.progress import Progress
from nexus_agents.backups.restic import Restic
from nexus_agents.backups.staging import download, has_data, pipe_dump
from nexus_agents.backups.workspace import hold_lock
from nexus_agents.protocol.backups import Credentials, FailureReason
from nexus_agents.protocol.spec import ContainerOptions, NetworkMode, ServiceSpec, VolumeMount
from nexus_agents.worker.units.one_off import parse_exec_start
from tests.support import unusual_files
from tests.support.hosts.script_host import tree
from tests.support.messages import make_spec
from tests.support.restic import restic_binary

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses /proc and splice")
DATA = VolumeMount(source="data", target="/data")
LARGE = 3_000_000  # bytes; more than the pipes can buffer


def load(script: str, size: int, error: FailureReason | None = None) -> None:
    def write(output: int) -> None:
        subprocess.run(["head", "-c", str(size), "/dev/zero"], stdout=output, check=False)
        if error:
            raise BackupError(error, "cut short")

    loader = subprocess.Popen(["sh", "-c", script], bufsize=0, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
    pipe_dump(write, loader, on_progress=lambda _: None, mask=lambda text: text.replace("hunter2", "***"))


def test_a_noisy_loader_receives_the_whole_dump(tmp_path: Path) -> None:
    load(f"tee {tmp_path}/dump >&2", LARGE)
    assert (tmp_path / "dump").stat().st_size == LARGE


@pytest.mark.parametrize(
    ("script", "size", "error", "reason", "text"),
    [
        ("cat >&2", 10, FailureReason.UNREACHABLE, FailureReason.UNREACHABLE, "cut short"),
        ("cat >&2", 0, None, FailureReason.DAMAGED, "empty"),
        ("true", LARGE, None, FailureReason.LOAD_FAILED, "before the end"),
        ("printf 'ERROR: hunter2\nrow' >&2; exit 3", LARGE, FailureReason.OTHER, FailureReason.LOAD_FAILED, "3: ERROR: ***"),
    ],
)
def test_an_incomplete_load_fails_with_its_first_cause(
    script: str, size: int, error: FailureReason | None, reason: FailureReason, text: str
) -> None:
    with pytest.raises(BackupError) as caught:
        load(script, size, error)
    assert caught.value.reason is reason
    assert text in str(caught.value)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="changing file owners needs root")
def test_download_reproduces_a_volume_and_rejects_forged_or_corrupt_snapshots(tmp_path: Path) -> None:
    restic = Restic(Credentials(destination="d", url=str(tmp_path / "repository"), password="p"), binary=restic_binary())
    restic.run("init")

    def fetch(snapshot_id: str, name: str) -> Path:
        (tmp_path / name).mkdir()
        download(restic, snapshot_id, tmp_path / name, Progress(io.StringIO()))
        return tmp_path / name

    volume = unusual_files.create_files(tmp_path / "data")
    (volume / "data").mkdir()
    os.chown(volume, 70, 71)
    volume.chmod(0o2750)
    before, good = tree(volume), restic.backup_directory(volume, exclude="x").snapshot_id
    copy = fetch(good, "copy")
    assert tree(copy) == before
    assert (copy.stat().st_uid, copy.stat().st_gid, copy.stat().st_mode) == (70, 71, volume.stat().st_mode)

    (tmp_path / "link").symlink_to(volume)
    with pytest.raises(BackupError, match="does not contain a volume"):
        fetch(restic.backup_directory(tmp_path / "link", exclude="x").snapshot_id, "forged")
    assert tree(volume) == before

    with max(tmp_path.glob("repository/data/*/*"), key=lambda path: path.stat().st_size).open("r+b") as pack:
        pack.write(bytes(range(100)))
    with pytest.raises(BackupError) as caught:
        fetch(good, "corrupt")
    assert caught.value.reason is FailureReason.DAMAGED


def test_empty_files_and_symlinks_are_not_data(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/etc/passwd")
    (tmp_path / "file").touch()
    assert not has_data(tmp_path)
    (tmp_path / "file").write_text("x")
    assert has_data(tmp_path)


def test_a_restore_takes_over_the_lock(tmp_path: Path) -> None:
    script = 'exec 9>"$0"; flock 9; echo $$ 9 >&9; echo; exec cat'
    with subprocess.Popen(["sh", "-c", script, tmp_path / "lock"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        holder.stdout.readline()
        with hold_lock(str(tmp_path / "lock"), take_over=True):
            assert holder.wait() == -9


def test_only_a_held_lock_reports_a_wait(tmp_path: Path) -> None:
    path = str(tmp_path / "lock")

    def give_up() -> None:
        raise TimeoutError

    with hold_lock(path, on_wait=give_up), pytest.raises(TimeoutError), hold_lock(path, on_wait=give_up):
        pass


@pytest.mark.parametrize(
    ("source", "read_only", "expected"),
    [
        ("data", True, [(".staging-data.0", True)]),
        ("other", True, [(".staging-data.1", True)]),
        ("/usr/share", True, [("/usr/share", True)]),
        ("/usr/share", False, [(".staging-data.1", False)]),
        ("/etc/passwd", False, [("/etc/passwd", True)]),
        ("/", True, [(".staging-data.1", True)]),
        ("/var/run", True, [(".staging-data.1", True)]),
        ("/dev/null", False, []),
        ("/missing", False, [(".staging-data.1", False)]),
    ],
)
def test_the_copy_can_write_to_nothing_of_production(source: str, read_only: bool, expected: list[object]) -> None:
    spec = make_spec("db", volumes=(VolumeMount(source=source, target="/x", read_only=read_only), DATA))
    mounts = [(mount.source, mount.read_only) for mount in isolated.isolated_mounts(spec, "data")]
    assert mounts == [*expected, (".staging-data.0", False)]


def test_the_copy_of_an_applications_service_resolves_its_short_names() -> None:
    copy = isolated.isolated_spec(make_spec("shop_db", app="shop", image="pg", aliases=("sql",)), (), "w1")
    assert copy.options.extra_hosts == ("db:127.0.0.1", "db-w1:127.0.0.1", "sql:127.0.0.1")
    assert copy.env["NEXUS_ISOLATED"] == "1"


def render(spec: ServiceSpec) -> str:
    copy = isolated.isolated_spec(spec, isolated.isolated_mounts(spec, "data"), "w1")
    text = isolated.render_copy_unit(copy, "db.copy-data", "w1")
    assert "nexus-volumes/data" not in text
    return text


@pytest.mark.parametrize("network", [None, *NetworkMode])
def test_a_container_copy_has_no_network_or_devices(network: NetworkMode | None) -> None:
    options = ContainerOptions(entrypoint=("run", "-x"), devices=("/dev/sdb:/dev/sdb:rwm",))
    spec = make_spec("db", image="pg", command=("a",), port=5432, network=network, options=options, volumes=(DATA,))
    argv = parse_exec_start(render(spec))
    assert [argv[argv.index(flag) + 1] for flag in ("--network", "--oom-score-adj", "--entrypoint")] == [
        "none",
        "1000",
        "run",
    ]
    assert argv[-3:] == ["pg", "-x", "a"]
    assert not {"--device", "--publish"} & set(argv)


def test_a_command_copy_has_no_network_state_directory_or_database_socket() -> None:
    text = render(make_spec("db", command=("serve",), network=NetworkMode.HOST, volumes=(DATA,)))
    assert "PrivateNetwork=yes\n" in text
    assert [word for word in ("StateDirectory=", "/run/postgresql", "/run/mysqld") if word in text] == []


def test_a_temporary_server_on_loopback_does_not_count_as_listening() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port, table = server.getsockname()[1], Path("/proc/net/tcp").read_text()
    assert port in isolated.parse_listening_ports(table, loopback=True)
    assert port not in isolated.parse_listening_ports(table, loopback=False)


def test_the_copy_must_fit_in_the_memory_budget() -> None:
    spec = make_spec("db", memory_mb=256)
    require_memory(spec, [spec], 512, 1000)
    with pytest.raises(BackupError, match="only 255 MiB"):
        require_memory(spec, [spec], 511, 1000)


def test_a_databases_copy_is_small_but_must_fit_beside_the_memory_in_use() -> None:
    spec = make_spec("db", engine="postgres", memory_mb=256)
    free = require_memory(spec, [spec], 460, 200)
    assert drill_spec(spec, free_mb=free, free_bytes=0).memory_mb == 96
    with pytest.raises(BackupError) as caught:
        require_memory(spec, [spec], 460, 140)
    assert caught.value.reason is FailureReason.NO_MEMORY


@pytest.mark.parametrize(
    ("hierarchy", "names"),
    [("", ("anon", "shmem", "file", "anon_thp")), ("memory", ("total_rss", "total_shmem", "total_cache"))],
)
def test_unused_memory_includes_the_page_cache(tmp_path: Path, hierarchy: str, names: tuple[str, ...]) -> None:
    for directory in (tmp_path / "proc", cgroup := tmp_path / "sys/fs/cgroup" / hierarchy / "nexus.slice"):
        directory.mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemFree:  1024 kB\nMemAvailable:   512000 kB\n")
    (cgroup / "memory.stat").write_text("".join(f"{name} {100 << 20}\n" for name in names))
    assert [read_unused_mb(limit, tmp_path) for limit in (460, 4000, None)] == [260, 500, 500]


def test_a_failed_copy_names_the_data_that_it_lacks() -> None:
    readable = VolumeMount(source="/etc/passwd", target="/users", read_only=True)
    others = VolumeMount(source="wal", target="/wal"), VolumeMount(source="/srv/media", target="/media")
    assert isolated.describe_isolation(make_spec(volumes=(DATA, readable)), "data") == "without the network"
    described = isolated.describe_isolation(make_spec(volumes=(DATA, *others)), "data")
    assert described == "without the network and the data in /srv/media, wal"
