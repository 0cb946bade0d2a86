"""Prove a backup: stage it, start an isolated copy of the service on it, run the service's check, and discard both."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from ..common.consul import Consul, ConsulError
from ..common.manager_client import ManagerError
from ..common.runtime import now, sleep, wall_time
from ..protocol import keys
from ..protocol.assignments import Assignment
from ..protocol.backups import BackupPolicies, DrillAssignment, DrillResult, FailureReason, SnapshotKind
from ..protocol.capacity import request_mb
from ..protocol.codec import decode, to_data, try_from_data
from ..protocol.restores import DrillRequest, StoredBackup
from ..protocol.spec import ServiceSpec
from ..worker.systemd import systemctl
from ..worker.units.service import RUNTIME_DIR
from .errors import BackupError
from .isolated import IsolatedCopy
from .key_client import fetch_credentials
from .progress import Progress
from .settings import load_settings
from .staging import failure_of, has_data, host_name, load_dump, restore_files
from .workspace import Workspace, hold_lock, open_workspace

MIN_HEALTHY_TIME = 3.0  # seconds; a database can open its port before it finds that its files are corrupt
_ASSIGNMENTS = Path("/var/lib/nexus-worker/assignments.json")
_RETRY_DELAY = 5.0  # seconds


def drill(volume: str, request: bytes, progress: Progress) -> DrillResult:
    """Run the verb `drill`: a `DrillRequest` or, without one, this host's `DrillAssignment`."""
    if request.strip():
        return run_drill(volume, decode(DrillRequest, request), progress)
    return _run_assigned(volume, progress)


def run_drill(volume: str, request: DrillRequest, progress: Progress, timeout: float = math.inf) -> DrillResult:
    """Run a drill. Its duration ends when the restored service is first healthy, or at the failure."""
    source = request.source
    progress.step("preparing the drill")
    # The memory check counts only one copy.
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
            require_memory(request.spec, _assigned_specs(), _allocatable_mb())
            with open_workspace(volume, request.spec.name, for_commit=False, timeout=timeout) as workspace:
                healthy_at = _restore_and_check(workspace, request, result.host, progress)
                progress.step("removing the copy")
        except (BackupError, OSError) as error:
            return replace(result, duration=round(now() - started, 2), failure=failure_of(error))
    return replace(result, duration=round(healthy_at - started, 2))


def _restore_and_check(workspace: Workspace, request: DrillRequest, host: str, progress: Progress) -> float:
    """Return when the copy became healthy. Raises BackupError or OSError."""
    workspace.require_space(request.source.snapshot.size)
    copy = IsolatedCopy(workspace, request.spec, host)
    copy.prepare()
    if request.source.snapshot.kind is SnapshotKind.DUMP:
        load_dump(workspace, copy, request.load, request.source, progress)
    else:
        restore_files(workspace, request.source, progress)
        if not has_data(workspace.directory):  # most services would create new data, and pass
            raise BackupError(FailureReason.DAMAGED, "the backup contains no data")
    if request.spec.is_job:  # it has no check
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


def require_memory(spec: ServiceSpec, assigned: Iterable[ServiceSpec], allocatable_mb: int | None) -> None:
    """Raise BackupError unless placement would have room for one more instance on this host."""
    if allocatable_mb is not None and (free := allocatable_mb - sum(map(request_mb, assigned))) < request_mb(spec):
        message = f"a copy of {spec.name} needs {request_mb(spec)} MiB of memory, but only {max(free, 0)} MiB is free"
        raise BackupError(FailureReason.NO_MEMORY, message)


def _assigned_specs() -> Iterable[ServiceSpec]:
    return decode(Assignment, _ASSIGNMENTS.read_bytes()).services.values() if _ASSIGNMENTS.exists() else ()


def _allocatable_mb() -> int | None:
    limit = systemctl("show", "--property", "MemoryMax", "--value", keys.SERVICES_SLICE).strip()
    return int(limit) >> 20 if limit.isdecimal() else None


def _run_assigned(volume: str, progress: Progress) -> DrillResult:
    """Run the assigned drill and report it. After an exception, the scheduler tries again until the deadline."""
    settings, token = load_settings()
    consul = Consul(token)
    assignment = try_from_data(
        DrillAssignment, consul.read(keys.drill_assignment_key(settings.host, volume), consistent=True)[1]
    )
    policies = try_from_data(BackupPolicies, consul.read(keys.BACKUP_POLICIES)[1]) or BackupPolicies()
    if assignment is None or volume not in policies.volumes:
        raise BackupError(FailureReason.INTERRUPTED, "the drill is no longer assigned to this host")
    try:
        credentials = {entry.destination: entry for entry in fetch_credentials(settings, token, volume)}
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
            consul.put(f"/v1/kv/{keys.drill_report_key(settings.host, volume)}", to_data(result))
            return result
        except ConsulError:
            if wall_time() > assignment.deadline:
                raise
            sleep(_RETRY_DELAY)
