"""Determine how much memory each instance, job run and release command occupies on its worker.

Sizes come from the operator's specs. A worker's report only shows whether an instance is still there. This module does no
I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ...protocol import naming
from ...protocol.assignments import ReleaseRecord
from ...protocol.capacity import DEFAULT_REQUEST_MB, request_mb
from ...protocol.rollouts import Rollout, running_spec
from ...protocol.spec import ServiceSpec
from .model import MemoryClaim, ObservedState
from .replicas import is_up

Claims = dict[tuple[str, str], MemoryClaim]  # by instance and host
RELEASE_PREFIX = "release of "


class ClaimTracker:
    """Remembers the size of instances whose spec is no longer assigned. Call `update` in each cycle.

    Nothing is stored. A new primary takes these sizes from the rollout records and the published specs.
    """

    def __init__(self) -> None:
        self._claims: Claims = {}

    def update(
        self,
        observed: ObservedState,
        assignments: Mapping[str, Mapping[str, ServiceSpec]],
        published: Mapping[str, ServiceSpec],
        rollouts: Mapping[str, Rollout],
    ) -> Claims:
        """Return the claims of instances and job runs. `assignments` is by host and instance, and includes job runs."""
        specs = {(name, host): spec for host, on_host in assignments.items() for name, spec in on_host.items()}
        services = {(name, host) for host, names in observed.assignments.items() for name in names}
        targets = {name: running_spec(spec, rollouts.get(name)) for name, spec in published.items()}
        claims = Claims()
        for key in {*specs, *services, *observed.instances, *self._claims}:
            name, host = naming.service_of(key[0]), key[1]
            if host not in observed.workers:
                continue
            spec, target, instance = specs.get(key), targets.get(name), observed.instances.get(key)
            if known := self._claims.get(key):
                before = known.used_mb
            elif instance and name in rollouts and rollouts[name].previous.revision == instance.revision:
                before = request_mb(rollouts[name].previous)
            else:
                before = request_mb(best) if (best := spec or target) else DEFAULT_REQUEST_MB
            if spec and not spec.is_job_run:
                # A smaller version frees the difference only once it is up, so that a revert still fits.
                size = request_mb(spec)
                used = size if is_up(instance, spec.revision) else max(size, before)
                claims[key] = MemoryClaim(used, size, shrinks=target is not None and request_mb(target) < size)
            elif spec:
                claims[key] = MemoryClaim(request_mb(spec), 0)
            elif key in services or (target and _returns_to(target, host, observed)):
                claims[key] = MemoryClaim(before, before)
            elif instance:
                claims[key] = MemoryClaim(before, 0)
        self._claims = claims
        return claims


def _returns_to(spec: ServiceSpec, host: str, observed: ObservedState) -> bool:
    """Return whether a service is stopped only for now, as during a backup, and can run nowhere but on this host."""
    if spec.is_job or spec.replicas.is_zero or spec.replicas.all or observed.assigned(spec.name, host):
        return False
    return any(observed.volume_placements[v].host == host for v in spec.pinned_volumes if v in observed.volume_placements)


def release_claims(running: Iterable[ReleaseRecord]) -> Claims:
    """Return the claims of release commands, under names that no instance can have."""
    return {(RELEASE_PREFIX + r.spec.name, r.host): MemoryClaim(request_mb(r.spec), 0) for r in running if r.spec}
