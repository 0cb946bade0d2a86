"""Turn the decisions of `protocol.failover` into transactions. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from ..common.consul import encode_value
from ..common.runtime import format_utc
from ..protocol import keys, volumes
from ..protocol.codec import to_data
from ..protocol.failover import STILL_HEARD, FailoverState, LeaseReport, may_promote, next_state
from ..protocol.leadership import Event, EventKind
from ..protocol.network import Barrier, ClusterHost
from ..protocol.spec import ServiceSpec
from ..protocol.standby import StandbyRecord, Takeover
from ..protocol.takeover import Obstacle, TakeoverFacts, find_obstacle
from ..protocol.view import KvView
from .placement.model import VolumePlacement, Worker


@dataclass(frozen=True, slots=True)
class FailoverStep:
    """One Consul transaction and its events. The transaction fails if a key on which it is based has changed."""

    operations: list[dict[str, Any]]
    events: tuple[Event, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class FailoverInputs:
    """The state of the cluster. `values` has the keys under `keys.STANDBY`, and `now` is in Unix seconds.

    Attributes:
        specs: The services and jobs that are not stopped.
        down_managers: The managers that Consul does not list as alive.
        unreserved_apps: See `MemoryBudget`.
        lacking: (service, host) -> whether the host is still fetching the version that it lacks.
    """

    values: KvView
    workers: Mapping[str, Worker]
    placements: Mapping[str, VolumePlacement]
    hosts: Mapping[str, ClusterHost]
    specs: Collection[ServiceSpec] = ()
    down_managers: frozenset[str] = frozenset()
    unreserved_apps: frozenset[str] = frozenset()
    lacking: Mapping[tuple[str, str], bool] = field(default_factory=dict)
    barriers: Mapping[str, Barrier] = field(default_factory=dict)  # in the stored network table
    is_paused: bool
    now: float


def plan_failovers(inputs: FailoverInputs) -> Iterator[FailoverStep]:
    """Yield the next step for each application whose failover state must change, or whose standby can be promoted."""
    values = inputs.values
    for app, record in values.all(keys.STANDBY_RECORDS).items():
        if not (record.volumes and record.standby):
            continue
        record_key, state_key = keys.STANDBY_RECORDS.of(app), keys.FAILOVERS.of(app)
        stored = values.get(state_key) or FailoverState()
        request, answer = (values.get(keys.LEASE_REPORTS.of(host, app)) for host in record.hosts)
        is_down = record.active not in inputs.workers or not inputs.workers[record.active].alive
        obstacle = _find_obstacle(app, record, inputs, is_down=is_down)
        state = next_state(_generation(record, stored, request), stored, request, is_down=is_down, obstacle=obstacle)
        if state != stored:
            yield FailoverStep([_check(values, record_key), _replace(state_key, state, values.index(state_key))])
        elif answer and state.generation == record.generation and may_promote(state, answer):
            yield _promotion(app, record, answer, inputs)


def reserving_standbys(records: Mapping[str, StandbyRecord], values: KvView) -> dict[str, StandbyRecord]:
    """Return the records for which placement reserves memory: all but those whose failed host has left an old copy."""
    states = {app: values.get(keys.FAILOVERS.of(app)) or FailoverState() for app in records}
    lost = {app for app, s in states.items() if s.generation == records[app].generation and s.obstacle and not s.in_sync}
    return {app: record for app, record in records.items() if app not in lost}


def list_barriers(values: KvView, answering: Collection[str], offline: Collection[str]) -> dict[str, Barrier]:
    """Return the barriers for the network table.

    Args:
        answering: The hosts whose agents have a barrier.
        offline: The hosts to which that table sends no traffic.
    """
    return {
        app: Barrier(
            host=record.active,
            holds_responses=not record.is_async,
            is_suspended=record.active in offline and not _is_takeover_expected(app, record, values),
        )
        for app, record in values.all(keys.STANDBY_RECORDS).items()
        if record.volumes and record.active in answering
    }


def _is_takeover_expected(app: str, record: StandbyRecord, values: KvView) -> bool:
    state = values.get(keys.FAILOVERS.of(app)) or FailoverState()
    answer = values.get(keys.LEASE_REPORTS.of(record.standby, app))
    is_answered = answer and (answer.generation, answer.round) == (state.generation, state.round)
    is_refused = answer and is_answered and answer.obstacle not in ("", STILL_HEARD)
    is_possible = record.standby and state.generation == record.generation and state.in_sync and not state.blocker
    return bool(is_possible and not is_refused)


def _generation(record: StandbyRecord, state: FailoverState, request: LeaseReport | None) -> int:
    """Return the generation for which the primary decides.

    An active host that has not applied the record yet may need to be released from a round of its earlier generation.
    """
    has_begun = state.generation == record.generation and state.round > 0
    if request and request.generation < record.generation and not (request.wants_sync or has_begun):
        return request.generation
    return record.generation


def _find_obstacle(app: str, record: StandbyRecord, inputs: FailoverInputs, *, is_down: bool) -> Obstacle | None:
    workers = inputs.workers.values()
    specs = [spec for spec in inputs.specs if not set(record.volumes).isdisjoint(spec.pinned_volumes)]
    placements = [inputs.placements.get(name) for name in record.volumes]
    fetching = [inputs.lacking[key] for spec in specs if (key := (spec.name, record.standby)) in inputs.lacking]
    down = {worker.name for worker in workers if not worker.alive} | (inputs.down_managers - set(record.hosts))
    return find_obstacle(
        TakeoverFacts(
            active=record.active,
            standby=record.standby,
            specs=specs,
            hosts=inputs.hosts,
            down=down | {record.active} if is_down else down,
            drained={worker.name for worker in workers if worker.drained},
            paused={worker.name for worker in workers if worker.paused or inputs.is_paused},
            flapping={worker.name for worker in workers if worker.flapping},
            is_held=not all(each and each.host == record.active and each.hold is None for each in placements),
            fits=app not in inputs.unreserved_apps,
            # A download delays a takeover, but is no reason to give up the lease during every deploy.
            has_versions=not fetching if is_down else all(fetching),
        )
    )


def _promotion(app: str, record: StandbyRecord, answer: LeaseReport, inputs: FailoverInputs) -> FailoverStep:
    """Return the step that swaps the two hosts, moves the volumes' placements, and fences the former active host.

    Fencing is needed because that host's clock may have been stopped.
    """
    was_protected = app in inputs.barriers and inputs.barriers[app].holds_responses
    takeover = Takeover(host=record.active, equal_at=answer.equal_at, at=inputs.now, was_protected=was_protected)
    promoted = replace(
        record,
        generation=record.generation + 1,
        active=record.standby,
        standby=record.active,
        promote_from=answer.sequence,
        retains_copies=True,
        takeover=takeover,
    )
    key = keys.STANDBY_RECORDS.of(app)
    operations = [_check(inputs.values, keys.FAILOVERS.of(app)), _replace(key, promoted, inputs.values.index(key))]
    for name in record.volumes:
        placement = inputs.placements[name]
        fenced = tuple(sorted({*placement.fenced, record.active} - {record.standby}))
        moved = volumes.VolumePlacement(host=record.standby, fenced=fenced)
        operations.append(_replace(keys.VOLUMES.of(name), moved, placement.index))
    loss = takeover.describe_loss(f"since {format_utc(answer.equal_at)}")
    text = f"{record.standby} takes over {', '.join(record.volumes)} from {record.active}; {loss}"
    return FailoverStep(operations, (Event(kind=EventKind.PROMOTED, text=text, target=record.standby, app=app),))


def _check(values: KvView, key: str) -> dict[str, Any]:
    return {"Verb": "check-index", "Key": key, "Index": values.index(key)}


def _replace(key: str, message: object, index: int) -> dict[str, Any]:
    return {"Verb": "cas", "Key": key, "Value": encode_value(to_data(message)), "Index": index}
