"""Tests for staging and the isolated copy. tests/e2e/backups/test_restore_drills.py covers their units.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import io
import os
import socket
import subprocess
from pathlib import Path

import pytest

from nexus_agents.backups import isolated
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.progress import Progress
from nexus_agents.backups.restic import Restic
from nexus_agents.backups.staging import download, has_data, pipe_dump
from nexus_agents.backups.workspace import hold_lock
from nexus_agents.protocol.backups import Credentials, FailureReason
from nexus_agents.protocol.spec import VolumeMount
from tests.support import unusual_files
from tests.support.hosts.script_host import tree
from tests.support.messages import make_spec
from tests.support.restic import restic_binary
from tests.unit.agents.backups import test_staging as unit_tests
from tests.unit.agents.backups.test_staging import DATA

pytestmark = unit_tests.pytestmark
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


def test_a_temporary_server_on_loopback_does_not_count_as_listening() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port, table = server.getsockname()[1], Path("/proc/net/tcp").read_text()
    assert port in isolated.parse_listening_ports(table, loopback=True)
    assert port not in isolated.parse_listening_ports(table, loopback=False)
