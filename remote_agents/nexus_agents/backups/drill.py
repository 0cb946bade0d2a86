"""Test a backup: stage it, start an isolated copy of the service on it, run the service's check, and discard both."""

from __future__ import annotations

import math
import sys
from dataclasses import replace

from ..common.consul import Consul, ConsulError
from ..common.manager_client import ManagerError
from ..common.runtime import now, sleep, wall_time
from ..protocol import keys, naming
from ..protocol.backup_runs import ExportResult
from ..protocol.backups import (
    BackupPolicies,
    DatabaseContents,
    DrillResult,
    FailureReason,
    SnapshotKind,
    repository_of,
)
from ..protocol.codec import decode, to_data
from ..protocol.postgres import SERVER
from ..protocol.restores import DrillRequest, StoredBackup
from ..worker.units.service import RUNTIME_DIR
from . import postgres
from .capture import compress_output
from .errors import BackupError
from .isolated import IsolatedCopy
from .key_client import fetch_credentials
from .memory import HostMemory
from .progress import Progress
from .settings import load_settings
from .staging import failure_of, has_data, host_name, load_dump, recover_database, restore_files
from .workspace import DOCKER, Workspace, hold_lock, open_workspace

MIN_HEALTHY_TIME = 3.0  # seconds; a database can open its port before it finds that its files are corrupt
_RETRY_DELAY = 5.0  # seconds


def drill(volume: str, request: bytes, progress: Progress) -> DrillResult:
    """Run the verb `drill`. `request` is an encoded `DrillRequest`, or empty to run this host's `DrillAssignment`."""
    if request.strip():
        return run_drill(volume, decode(DrillRequest, request), progress)
    return _run_assigned(volume, progress)


def replay(volume: str, request: bytes, progress: Progress) -> ExportResult:
    """Run the verb `replay`: write a dump of a database's recovery point to stdout. Raises BackupError."""
    result = run_drill(volume, decode(DrillRequest, request), progress, export=True)
    if failure := result.failure:
        raise BackupError(failure.reason, failure.detail, restorable_at=failure.restorable_at)
    sys.stdout.buffer.flush()
    return ExportResult()


def run_drill(
    volume: str, request: DrillRequest, progress: Progress, timeout: float = math.inf, *, export: bool = False
) -> DrillResult:
    """Run a drill, and return its result. `timeout` is in seconds.

    The result's duration ends when the restored service is first healthy, or when the drill fails.

    Args:
        export: Write a dump of the restored database to stdout, instead of counting its rows.
    """
    source, spec = request.source, request.spec
    progress.step("preparing the drill")
    # Run one drill at a time, because the memory check counts only one copy.
    with hold_lock(f"{RUNTIME_DIR}/drill.lock", on_wait=lambda: progress.step("waiting for another drill on this host")):
        started = now()
        result = DrillResult(
            host=host_name(),
            at=wall_time(),
            destination=source.credentials.destination,
            snapshot=source.snapshot,
            own_host=request.own_host,
        )
        try:
            memory = HostMemory()
            free_mb = memory.require_copy(spec)
            with open_workspace(volume, spec.name, for_commit=False, timeout=timeout, check=memory.require_margin) as space:
                if spec.engine:
                    healthy_at, contents = _drill_database(space, request, free_mb, progress, export=export)
                    result = replace(result, contents=contents)
                else:
                    space.require_space(source.snapshot.size)
                    healthy_at = _restore_and_check(space, IsolatedCopy(space, spec, result.host), request, progress)
                progress.step("removing the copy")
        except (BackupError, OSError) as error:
            return replace(result, duration=round(now() - started, 2), failure=failure_of(error))
    return replace(result, duration=round(healthy_at - started, 2))


def _drill_database(
    workspace: Workspace, request: DrillRequest, free_mb: int, progress: Progress, *, export: bool
) -> tuple[float, DatabaseContents | None]:
    """Restore and check a database in a server with little memory. Then log in as the owner, and count the rows.

    Returns the monotonic time at which the copy became healthy, and the counts. With `export`, a dump is written to stdout
    instead, and the counts are None.
    """
    snapshot = request.source.snapshot
    # A dump's size is a poor estimate of the database's size. The loader reads the real size from the dump's first line.
    workspace.require_space(postgres.COPY_OVERHEAD if snapshot.kind is SnapshotKind.DUMP else snapshot.size)
    spec = postgres.drill_spec(request.spec, free_mb=free_mb, free_bytes=workspace.free_space())
    copy = IsolatedCopy(workspace, spec, host_name())
    try:
        healthy_at = _restore_and_check(workspace, copy, request, progress)
        if export:
            argv = [DOCKER, "exec", naming.instance_id(copy.name), *postgres.with_current_script((*SERVER, "dump"))]
            compress_output(argv, sys.stdout.buffer.write, FailureReason.DUMP_FAILED)
            return healthy_at, None
        progress.step("counting the rows")
        return healthy_at, postgres.parse_contents(copy.read_output(postgres.verify_command()))
    except BackupError as error:
        if copy.ran_out_of_memory():
            message = f"a copy of {spec.entry_name} needs more than the {spec.memory_mb} MiB of memory that it may use"
            raise BackupError(FailureReason.NO_MEMORY, message) from error
        raise


def _restore_and_check(workspace: Workspace, copy: IsolatedCopy, request: DrillRequest, progress: Progress) -> float:
    """Restore the backup and check the copy. Return the monotonic time at which the copy became healthy.

    Raises BackupError or OSError.
    """
    copy.prepare()
    if request.source.snapshot.kind is SnapshotKind.DUMP:
        load_dump(workspace, copy, request.load, request.source, progress)
    elif request.source.snapshot.kind is SnapshotKind.BASE:
        recover_database(workspace, copy, request.source, progress)
    else:
        restore_files(workspace, request.source, progress)
        if not has_data(workspace.directory):  # most services would create new data, and pass
            raise BackupError(FailureReason.DAMAGED, "the backup contains no data")
    if request.spec.is_job:  # a job has no health check
        return now()
    # After a dump, this second start shows that the data has reached the volume.
    progress.step("checking the restored service")
    copy.start()
    problem, healthy_at = copy.wait_until_healthy(), now()
    if not problem:
        sleep(MIN_HEALTHY_TIME)
        problem = copy.wait_until_healthy()
    if problem:
        message = f"the copy of {request.spec.name}, which runs {copy.isolation}, {problem}"
        raise BackupError(FailureReason.CHECK_FAILED, message)
    return healthy_at


def _run_assigned(volume: str, progress: Progress) -> DrillResult:
    """Run the assigned drill and report it. After an exception, the scheduler tries again until the deadline."""
    settings, token = load_settings()
    consul = Consul(token)
    assignment = consul.read(keys.DRILL_ASSIGNMENTS.of(settings.host, volume), consistent=True)
    policies = consul.read(keys.BACKUP_POLICIES) or BackupPolicies()
    if assignment is None or volume not in policies.volumes:
        raise BackupError(FailureReason.INTERRUPTED, "the drill is no longer assigned to this host")
    try:
        granted = fetch_credentials(settings, token, repository_of(volume, assignment.snapshot))
        credentials = {entry.destination: entry for entry in granted}
    except ManagerError as error:
        raise BackupError(FailureReason.NO_KEY, str(error)) from error
    if assignment.destination not in credentials:
        raise BackupError(FailureReason.NO_KEY, f"{assignment.destination} is no longer a destination of {volume}")
    request = DrillRequest(
        source=StoredBackup(credentials=credentials[assignment.destination], snapshot=assignment.snapshot),
        spec=assignment.spec,
        load=policies.volumes[volume].load,
        own_host=assignment.own_host,
    )
    result = replace(run_drill(volume, request, progress, assignment.deadline - wall_time()), id=assignment.id)
    while True:
        try:
            consul.put(f"/v1/kv/{keys.DRILL_REPORTS.of(settings.host, volume)}", to_data(result))
            return result
        except ConsulError:
            if wall_time() > assignment.deadline:
                raise
            sleep(_RETRY_DELAY)
