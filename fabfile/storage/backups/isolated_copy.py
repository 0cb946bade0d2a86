"""Choose the worker that runs an isolated copy of a volume's service, for a drill or a download."""

from __future__ import annotations

from dataclasses import replace

from nexus_agents.protocol.backups import BackupPolicy
from nexus_agents.protocol.capacity import drill_request_mb
from nexus_agents.protocol.restores import DrillRequest, StoredBackup
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import RefusedError
from ...common.formatting import sanitize_line
from ...common.refusals import Refusal
from ...config.placement.capacity import Workload
from ...config.placement.workers import Mismatch, find_mismatch
from ..volumes.checks import require_placement
from ..volumes.context import VolumeContext
from ..volumes.model import VolumeSurvey
from .repositories import fetch_policy


def choose_worker(workload: Workload, survey: VolumeSurvey, spec: ServiceSpec, holder: str, requested: str = "") -> str:
    """Return the worker on which to run an isolated copy of the service.

    Workers other than `holder` are preferred. Among them, workers with the same architecture as `holder` are preferred.

    Args:
        holder: The volume's host.
        requested: The only worker to consider. Empty means all workers.

    Raises:
        RefusedError: No worker is suitable.
    """
    members = survey.members(spec.pinned_volumes[0]) if spec.is_member else {}
    spec = replace(spec, memory_mb=drill_request_mb(spec))

    def obstacle(name: str) -> str:
        host, free = workload.hosts.get(name), workload.free_mb(name)
        mismatch = find_mismatch(replace(spec, labels={}) if name in (holder, *members) else spec, name, host, free)
        if mismatch is Mismatch.ROLE:
            return mismatch.describe(spec, host, free)
        if name in survey.unavailable or name not in survey.free:
            return survey.unavailable.get(name, "is not in the inventory")
        if name in workload.drained:
            return "is drained"
        if members and name not in members:
            return "has no member of the database"
        return mismatch.describe(spec, host, free) if mismatch else ""

    names = [requested] if requested else sorted(workload.workers_for())
    if not (suitable := [name for name in names if not obstacle(name)]):
        lines = [f"cannot run a copy of {spec.name}", *(sanitize_line(f"{name} {obstacle(name)}") for name in names)]
        raise RefusedError(Refusal.NO_CAPACITY, "\n".join(lines), "omit --host" if requested else "inv add-worker ADDRESS")
    architecture = workload.hosts[holder].architecture if holder in workload.hosts else None
    return min(suitable, key=lambda name: (name == holder, workload.hosts[name].architecture != architecture))


def require_scheduled(volume: str, policy: BackupPolicy | None, workload: Workload) -> tuple[BackupPolicy, ServiceSpec]:
    """Return the policy and its service. Raises RefusedError unless both are deployed."""
    if policy is None or (spec := workload.specs.get(policy.service)) is None:
        hint = "add `backup: {every: 10m, keep: 30d}` to the volume in services.yml, and deploy"
        raise RefusedError(Refusal.NOT_CONFIGURED, f"{volume} has no scheduled backups", hint)
    return policy, spec


def plan_copy(
    context: VolumeContext, workload: Workload, volume: str, source: StoredBackup, host: str = ""
) -> tuple[str, DrillRequest]:
    """Return the worker that runs an isolated copy restored from `source`, and the request to send to that worker.

    Args:
        host: The worker to use. By default, `choose_worker` selects one.

    Raises:
        RefusedError: The volume has no deployed backup policy or service, or no worker is suitable.
    """
    holder = require_placement(context.survey, volume).host
    policy, spec = require_scheduled(volume, fetch_policy(context.session.store, volume), workload)
    members = context.survey.members(volume)  # they differ only in their names and hosts
    host = choose_worker(workload, context.survey, next(iter(members.values()), spec), holder, host)
    return host, DrillRequest(source=source, spec=members.get(host, spec), load=policy.load, own_host=host == holder)
