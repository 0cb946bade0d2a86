"""The `backups` subcommand: run one backup, restore or drill on this host.

Usage, as root: `nexus-agents.pyz backups VERB VOLUME`. `protocol.backup_runs` describes the input and the output.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from ..common.consul import Consul, ConsulError
from ..common.runtime import Thread, on_stop_signal, send_stop_signal, sleep
from ..protocol.archive import ArchiveContents, ArchiveReport, ArchiveRequest, summarize
from ..protocol.backup_runs import (
    HEARTBEAT_INTERVAL,
    BackupRequest,
    ConsulSnapshotRequest,
    ExportRequest,
    ExportResult,
    SnapshotList,
)
from ..protocol.backups import CONSUL_FILE, BackupReport, Credentials, Failure, FailureReason
from ..protocol.codec import ProtocolError, decode, encode, short_text
from ..protocol.volumes import VOLUME_NAME
from . import capture, drill, staging, stored
from .archiver import Archiver
from .errors import BackupError
from .progress import Progress
from .restic import CACHE_DIR, Restic
from .runs import BackupRun, run_lock
from .settings import load_settings
from .source import Source


def _run(volume: str, request: bytes, progress: Progress) -> BackupReport:
    settings, token = load_settings()
    source = Source(volume)
    _lower_priority()
    with run_lock(source, progress):
        run = BackupRun(source, settings, consul=Consul(token), token=token)
        return run.run(decode(BackupRequest, request), progress) if request else run.scheduled(progress)


def _archiver(volume: str, destination: str, progress: Progress) -> Archiver:
    settings, token = load_settings()
    _lower_priority()
    return Archiver(Source(volume), settings, destination, consul=Consul(token), token=token, progress=progress)


def _wal(volume: str, request: bytes, progress: Progress) -> ArchiveReport:
    archive = decode(ArchiveRequest, request)
    return _archiver(volume, archive.destination, progress).ship_wal(skip_if_idle=archive.skip_if_idle)


def _base(volume: str, request: bytes, progress: Progress) -> ArchiveReport:
    return _archiver(volume, decode(ArchiveRequest, request).destination, progress).take_base()


def _ranges(_volume: str, request: bytes, _progress: Progress) -> ArchiveContents:
    """Summarize the archive whose `Credentials` are in `request`. Without the cache, each batch would need a download."""
    os.makedirs(CACHE_DIR, mode=0o700, exist_ok=True)
    restic = Restic(decode(Credentials, request), cache_dir=CACHE_DIR)
    restic.probe()
    return summarize(restic.snapshots())


def _export(volume: str, request: bytes, progress: Progress) -> ExportResult:
    source = Source(volume)
    with run_lock(source, progress):
        result = capture.export(source, decode(ExportRequest, request), sys.stdout.buffer.write, progress)
    sys.stdout.buffer.flush()
    return result


def _snapshots(_volume: str, request: bytes, _progress: Progress) -> SnapshotList:
    restic = Restic(decode(Credentials, request))
    restic.probe()
    return SnapshotList(snapshots=tuple(snapshot for snapshot in restic.snapshots() if snapshot.kind))


def _consul_snapshot(_volume: str, request: bytes, _progress: Progress) -> ExportResult:
    snapshot = decode(ConsulSnapshotRequest, request)
    Restic(snapshot.credentials).dump(snapshot.id, f"/{CONSUL_FILE}", sys.stdout.buffer)
    return ExportResult()


# Each verb takes the volume, the request (empty for a scheduled run) and the progress, and returns its result message.
_VERBS: dict[str, Callable[[str, bytes, Progress], object]] = {
    "run": _run,
    "wal": _wal,
    "base": _base,
    "ranges": _ranges,
    "replay": drill.replay,
    "export": _export,
    "snapshots": _snapshots,
    "download": stored.download,
    "copy": stored.copy,
    "stage": staging.stage,
    "drill": drill.drill,
    "consul-snapshot": _consul_snapshot,
}


def main(argv: Sequence[str]) -> int:
    """Run a verb. Return 0 if it has a result, which can describe failures, and 1 after an error."""
    verb, volume, *flags = argv
    if verb not in _VERBS or not VOLUME_NAME.fullmatch(volume):
        print(f"usage: nexus-agents.pyz backups {'|'.join(_VERBS)} VOLUME", file=sys.stderr)
        return 2
    progress = Progress()
    on_stop_signal(_cancel)
    if "--scheduled" not in flags:
        Thread(target=_send_heartbeats, args=[progress], daemon=True).start()
    try:
        with open(0, "rb", buffering=0, closefd=False) as stdin:  # unbuffered, because data may follow the line
            request = stdin.readline().strip()
        for flag in (flag for flag in flags if flag.startswith("--to=")):  # the scheduler's units have no input
            request = encode(ArchiveRequest(destination=flag.removeprefix("--to="), skip_if_idle=True))
        progress.finish(_VERBS[verb](volume, request, progress))
        return 0
    except BackupError as error:
        progress.finish(error=error.failure)
    except (OSError, ConsulError, ProtocolError) as error:
        progress.finish(error=Failure(detail=short_text(str(error))))
    except SystemExit:
        progress.finish(error=Failure(reason=FailureReason.INTERRUPTED, detail="it was stopped on the host"))
    return 1


def _cancel() -> None:
    on_stop_signal(lambda: None)  # a second signal must not interrupt the cleanup
    raise SystemExit(1)


def _send_heartbeats(progress: Progress) -> None:
    while progress.send():
        sleep(HEARTBEAT_INTERVAL)
    send_stop_signal()


def _lower_priority() -> None:
    """Lower this process's priority below that of the services. The I/O priority follows the nice value."""
    os.nice(10)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
