"""Follow the operator's restart requests, and end each one when it is complete or a replacement fails.

Placement treats the instances from before a request like an old version. Without the request, an unfinished replacement is
a surplus replica and is removed. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ..common.consul import set_operation
from ..protocol import keys, naming
from ..protocol.codec import to_data
from ..protocol.rollouts import RestartRequest
from ..protocol.spec import ServiceSpec
from ..protocol.view import KvView
from .assignments import Assignments, Specs
from .placement.model import DesiredService
from .rollouts.failures import AssignedInstance, FailureDetector

FAILURE_RETENTION = 60.0  # seconds for which the command can read why a restart failed
StoredRequests = Mapping[str, tuple[int, RestartRequest | None]]  # service -> ModifyIndex, and the request if it is valid


def read_restart_requests(values: KvView) -> StoredRequests:
    """Return the ModifyIndex and the request of each service. A corrupt request is None."""
    return {name: (values.index(key), values.get(key)) for name, key in values.keys_of(keys.RESTART_REQUESTS).items()}


def apply_restarts(
    requests: StoredRequests, specs: Specs, desired: Mapping[str, DesiredService], assignments: Assignments
) -> tuple[Specs, dict[str, DesiredService]]:
    """Return the specs for new instances, which satisfy the requests, and the services with the instances to replace."""
    specs, desired = dict(specs), dict(desired)
    for name, (_, request) in requests.items():
        if request and not request.failure and name in desired and _is_restartable(specs[name]):
            restarting = frozenset(
                (instance, host)
                for host, assigned in assignments.items()
                for instance, spec in assigned.items()
                if naming.service_of(instance) == name and spec.restart_id != request.id
            )
            specs[name] = replace(specs[name], restart_id=request.id)
            desired[name] = replace(desired[name], restarting=restarting)
    return specs, desired


@dataclass(frozen=True, slots=True)
class _Progress:
    first_seen: float  # monotonic seconds
    detector: FailureDetector = field(default_factory=FailureDetector)


class RestartTracker:
    """Decides when each request ends. Call `update` in each cycle."""

    def __init__(self) -> None:
        self._progress: dict[tuple[str, int], _Progress] = {}  # by service and ModifyIndex

    def update(
        self, requests: StoredRequests, specs: Specs, instances: Mapping[str, Sequence[AssignedInstance]], now: float
    ) -> list[dict[str, Any]]:
        """Return the KV operations that end one request, or none. They fail if the operator has written a newer request.

        Args:
            instances: The result of `assigned_instances`.
            now: The monotonic time in seconds.
        """
        current = [(name, index) for name, (index, _) in requests.items()]
        self._progress = {key: self._progress.get(key) or _Progress(now) for key in current}
        for name, (index, request) in sorted(requests.items()):
            key, updated = keys.RESTART_REQUESTS.of(name), None
            if request and name in specs and _is_restartable(specs[name]):
                if specs[name].is_member and name not in instances:
                    continue  # it is unassigned between its stop and its start
                updated = _next_state(request, instances.get(name, ()), self._progress[name, index], now)
            if updated is None:
                return [{"Verb": "check-index", "Key": key, "Index": index}, {"Verb": "delete", "Key": key}]
            if updated != request:
                return [{**set_operation(key, to_data(updated)), "Verb": "cas", "Index": index}]
        return []


def _is_restartable(spec: ServiceSpec) -> bool:
    return spec.can_overlap or spec.is_member


def _next_state(
    request: RestartRequest, instances: Sequence[AssignedInstance], progress: _Progress, now: float
) -> RestartRequest | None:
    if request.failure:
        return request if now - progress.first_seen < FAILURE_RETENTION else None
    replacements = [instance for instance in instances if instance.spec.restart_id == request.id]
    if failures := progress.detector.update(replacements, now):
        return replace(request, failure=failures[0].failure)
    return None if sum(instance.is_up for instance in replacements) == len(instances) else request
