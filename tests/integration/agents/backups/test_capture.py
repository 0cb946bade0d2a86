"""Test backups with the real restic and an append-only rest-server. A thread takes the part of the worker agent."""

from __future__ import annotations

import gzip
import io
import mmap
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.backups import capture
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.progress import Progress
from nexus_agents.backups.restic import Restic
from nexus_agents.backups.source import Source
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.backup_runs import ExportRequest
from nexus_agents.protocol.backups import BackupPolicy, BackupResult, Credentials, FailureReason, SnapshotKind
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.worker.volumes.backup_stops import BackupStops
from tests.support.local_servers import free_ports
from tests.support.messages import make_spec
from tests.support.platforms import skip_unless_linux
from tests.support.polling import wait_for
from tests.support.restic import rest_server_binary, restic_binary
from tests.support.samples.replicated_volume import database_specs

POLICY = BackupPolicy(service="db", every=600, keep=3600, destinations=("near",))
STOPPING, STOPPED = "stopping the services", "uploading the last changes"
# The `dump` subcommand without an instance to enter.
DUMP = f"""
import sys
sys.path.insert(0, {str(Path(capture.__file__).parents[2])!r})
from nexus_agents.backups import dump
try:
    dump.copy_output(sys.argv[4:])
except dump.BackupError as error:
    sys.exit(str(error))
"""


class Steps(Progress):
    """Records the steps, and runs an action when one begins."""

    def __init__(self, actions: dict[str, Callable[[], object]] | None = None) -> None:
        super().__init__(io.StringIO())
        self.seen: list[str] = []
        self._actions = actions or {}

    def step(self, text: str) -> None:
        self.seen.append(text)
        self._actions.get(text, lambda: None)()


@pytest.fixture
def source(tmp_path: Path) -> Iterator[Source]:
    skip_unless_linux()
    (tmp_path / "data/.nexus-ops").mkdir(parents=True)
    (tmp_path / "data/rows").write_text("old")
    spec = replace(make_spec("db"), volumes=(VolumeMount(source="data", target="/data"),))
    (tmp_path / "assignments.json").write_bytes(encode(Assignment(epoch=1, services={"db": spec})))
    done = threading.Event()

    def confirm_stops() -> None:
        while not done.wait(0.02):
            BackupStops(tmp_path).update({}, {}, lambda _: True, lambda _: False)
            BackupStops(tmp_path).confirm_resumed({}, lambda _: True)

    threading.Thread(target=confirm_stops).start()
    yield Source("data", tmp_path, tmp_path, tmp_path / "assignments.json", (sys.executable, "-c", DUMP))
    done.set()
    assert not list(tmp_path.glob("*.backup-stop"))


def open_repository(name: str, url: str) -> Restic:
    return Restic(Credentials(destination=name, url=url, password="test"), binary=restic_binary())


@pytest.fixture(scope="module")
def empty_repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("repository")
    open_repository("", str(path)).run("init")
    return path


class Servers:
    """Starts one rest-server per destination, each with a quota of 3 MB."""

    def __init__(self, directory: Path, template: Path) -> None:
        self._directory, self._template = directory, template
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str = "near") -> Restic:
        (port,), path = free_ports(1), shutil.copytree(self._template, self._directory / name)
        options = ["--no-auth", "--append-only", "--max-size=3000000", f"--path={path}", f"--listen=127.0.0.1:{port}"]
        self.processes[name] = subprocess.Popen([rest_server_binary(), *options])

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        wait_for(is_listening)
        return open_repository(name, f"rest:http://127.0.0.1:{port}/")


@pytest.fixture
def servers(tmp_path: Path, empty_repository: Path) -> Iterator[Servers]:
    started = Servers(tmp_path, empty_repository)
    yield started
    for process in started.processes.values():
        process.kill()
        process.wait()


def back_up(source: Source, *repositories: Restic, steps: Steps | None = None, **policy: Any) -> dict[str, BackupResult]:
    results: dict[str, BackupResult] = {}
    run = capture.Capture(
        source, replace(POLICY, **policy), host="w1", progress=steps or Steps(), on_result=results.__setitem__
    )
    run.run(repositories)
    return results


def reasons(results: dict[str, BackupResult]) -> dict[str, FailureReason | None]:
    return {name: result.failure.reason if result.failure else None for name, result in results.items()}


@pytest.mark.slow
def test_short_stop_saves_a_write_that_changed_no_timestamp(source: Source, servers: Servers, tmp_path: Path) -> None:
    restic = servers.start()
    source.directory().chmod(0o750)
    with open(source.directory() / "rows", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = b"mid"  # later writes to the dirty page do not update the ctime
        result = back_up(source, restic, steps=Steps({STOPPING: lambda: mapped.write(b"new")}))["near"]
    (snapshot,) = (snapshot for snapshot in restic.snapshots() if snapshot.kind)
    assert (result.snapshot, snapshot.host, snapshot.size) == (snapshot, "w1", 3)
    restic.restore(snapshot.id, tmp_path / "restored")
    restored = tmp_path / "restored/data"
    assert {path.name: path.read_text() for path in restored.iterdir()} == {"rows": "new"}
    assert restored.stat().st_mode & 0o777 == 0o750


@pytest.mark.slow
def test_write_during_the_stop_leaves_no_backup(source: Source, servers: Servers) -> None:
    restic = servers.start()
    results = back_up(source, restic, steps=Steps({STOPPED: lambda: (source.directory() / "rows").write_text("torn")}))
    assert reasons(results) == {"near": FailureReason.INCOMPLETE}
    assert [snapshot.kind for snapshot in restic.snapshots()] == [None, None]


@pytest.mark.slow
@pytest.mark.parametrize("live", [False, True])
def test_temporary_files_of_a_running_service_do_not_fail_the_backup(source: Source, servers: Servers, live: bool) -> None:
    """Two large files occupy restic's readers, so a third is deleted after it was opened and before it is read."""
    *large, temporary = (source.directory() / name for name in "abc")
    temporary.write_text("partial")
    for path in large:
        path.touch()
        os.truncate(path, 1 << 36)

    class DeleteDuringUpload(Steps):
        def update(self, done: int, total: int = 0) -> None:
            super().update(done, total)
            if done and temporary.exists():
                temporary.unlink()
                for path in large:
                    os.truncate(path, 0)

    assert back_up(source, servers.start(), steps=DeleteDuringUpload(), live=live)["near"].failure is None


@pytest.mark.slow
def test_unreadable_file_leaves_no_backup(source: Source, servers: Servers) -> None:
    """restic saves a snapshot and exits with code 3. Not even root can open a path that is longer than PATH_MAX."""
    restic = servers.start()
    subprocess.run(["mkdir", "-p", "/".join(["d" * 250] * 18)], cwd=source.directory(), check=True)
    assert reasons(back_up(source, restic, live=True)) == {"near": FailureReason.INCOMPLETE}
    assert [snapshot.kind for snapshot in restic.snapshots()] == [None]


@pytest.mark.slow
def test_full_or_unreachable_repository_stops_no_service(source: Source, servers: Servers) -> None:
    (source.directory() / "large").write_bytes(os.urandom(4_000_000))
    down, steps = open_repository("down", "rest:http://127.0.0.1:1/"), Steps()
    results = back_up(source, down, servers.start(), steps=steps)
    assert reasons(results) == {"down": FailureReason.UNREACHABLE, "near": FailureReason.FULL}
    assert STOPPING not in steps.seen


@pytest.mark.slow
def test_repository_that_hangs_during_the_stop_does_not_affect_another(
    source: Source, servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capture, "MIN_STOPPED_TIMEOUT", 5)
    steps = Steps({STOPPED: lambda: servers.processes["hung"].send_signal(signal.SIGSTOP)})
    results = back_up(source, servers.start("hung"), servers.start(), steps=steps)
    assert reasons(results) == {"hung": FailureReason.UNREACHABLE, "near": None}
    assert steps.seen.count(STOPPING) == 1


@pytest.mark.slow
def test_only_a_complete_dump_becomes_a_snapshot(source: Source, servers: Servers) -> None:
    restic = servers.start()
    for script, reason, detail in (
        ("echo half; echo connection refused >&2; exit 2", FailureReason.DUMP_FAILED, "code 2: connection refused"),
        ("echo half; kill -9 $$", FailureReason.DUMP_FAILED, "code -9"),
        ("true", FailureReason.DUMP_FAILED, "printed nothing"),
        ("cat /dev/urandom", FailureReason.FULL, ""),
    ):
        failure = back_up(source, restic, dump=("sh", "-c", script))["near"].failure
        assert failure
        assert (failure.reason, detail in failure.detail) == (reason, True), failure
    reported = back_up(source, restic, dump=("echo", "rows"))["near"].snapshot
    (snapshot,) = restic.snapshots()
    assert reported == replace(snapshot, tags=())
    assert restic.run("dump", snapshot.id, "/dump") == "rows"


@pytest.mark.slow
def test_files_are_saved_while_the_dump_service_is_stopped(source: Source, servers: Servers) -> None:
    source.assignments_file.unlink()
    snapshot = back_up(source, servers.start(), dump=("false",))["near"].snapshot
    assert snapshot
    assert snapshot.kind is SnapshotKind.FILES


needs_memfd = pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="this Python was built without memfd_create")


@needs_memfd
@pytest.mark.parametrize("live", [False, True])
def test_export_of_files_is_a_tar_archive(source: Source, live: bool) -> None:
    output, steps = io.BytesIO(), Steps()
    capture.export(source, ExportRequest(live=live), output.write, steps)
    with tarfile.open(fileobj=io.BytesIO(output.getvalue()), mode="r:gz") as archive:
        assert archive.getnames() == [".", "./rows"]
    assert (STOPPING in steps.seen) != live


@needs_memfd
def test_export_of_a_failed_dump_is_not_valid_gzip(source: Source) -> None:
    output = io.BytesIO()
    with pytest.raises(BackupError, match="exited with code 1"):
        capture.export(source, ExportRequest(service="db", dump=("sh", "-c", "echo half; false")), output.write, Steps())
    with pytest.raises(EOFError):
        gzip.decompress(output.getvalue())


@pytest.mark.parametrize(
    ("paths", "message"),
    [((), "does not exist"), (("data", ".disk-data"), "no longer mounted"), (("data", ".exchange-data"), "not finished")],
)
def test_directory_without_the_data_is_refused(tmp_path: Path, paths: tuple[str, ...], message: str) -> None:
    for path in paths:
        (tmp_path / path).mkdir()
    with pytest.raises(BackupError, match=message):
        Source("data", tmp_path).directory()


def test_member_runs_the_dump_of_its_group(source: Source) -> None:
    source.assignments_file.write_bytes(encode(Assignment(epoch=1, services=database_specs("w1"))))
    assert (source.dump_argv("db", ["dump"]) or [])[-3] == "db-1"
    assert source.dump_argv("other", ["dump"]) is None


@pytest.mark.slow
def test_files_of_a_stopped_member_are_not_saved(source: Source, servers: Servers) -> None:
    restic = servers.start()
    source.assignments_file.unlink()
    assert reasons(back_up(source, restic, dump=("dump",), dump_only=True)) == {"near": FailureReason.DUMP_FAILED}
    assert not restic.snapshots()
