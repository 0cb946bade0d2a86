"""Turn placement actions into assignments, KV operations and events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..common.consul import set_operation
from ..protocol import keys, naming
from ..protocol.assignments import Assignment
from ..protocol.codec import to_data
from ..protocol.leadership import Event, EventKind
from ..protocol.spec import ServiceSpec
from .placement.model import Action

MAX_TRANSACTION_BYTES = 400_000  # of values per transaction; Consul's limit for the whole request is 512 KiB
Assignments = dict[str, dict[str, ServiceSpec]]  # host -> instance -> spec
Specs = Mapping[str, ServiceSpec]
Unreadable = Mapping[str, Mapping[str, object]]  # host -> instance -> the JSON of an assigned spec that cannot be decoded


def assignment_operation(host: str, epoch: int, services: Specs, unreadable: Unreadable | None = None) -> dict[str, Any]:
    """Return the write of a host's assignment. Its `unreadable` specs are copied, or the worker would stop them."""
    value = to_data(Assignment(epoch=epoch, services=services))
    value["services"] = {**(unreadable or {}).get(host, {}), **value["services"]}
    return set_operation(keys.ASSIGNMENTS.of(host), value)


def value_bytes(operations: Sequence[Mapping[str, Any]]) -> int:
    """Return the size that counts towards MAX_TRANSACTION_BYTES."""
    return sum(len(operation.get("Value", "")) for operation in operations)


def apply_actions(assignments: Assignments, actions: Sequence[Action], specs: Specs) -> Assignments:
    """Return a copy of the assignments with the actions applied."""
    updated = {host: dict(services) for host, services in assignments.items()}
    for action in actions:
        if action.kind == "remove":
            updated.setdefault(action.host, {}).pop(action.instance, None)
        else:
            spec = replace(specs[action.service], slot=action.slot, address=action.address)
            updated.setdefault(action.host, {})[action.instance] = spec
    return updated


def refresh_assignments(
    assignments: Assignments, specs: Specs, epoch: int, max_operations: int, unreadable: Unreadable | None = None
) -> tuple[Assignments, list[dict[str, Any]]]:
    """Update assigned specs whose revision is unchanged, so that workers get the changes that need no restart.

    Returns:
        The updated assignments and their KV operations, limited to `max_operations` and MAX_TRANSACTION_BYTES. The
        next call handles the rest.
    """
    updated, operations, size = dict(assignments), list[dict[str, Any]](), 0
    for host, services in sorted(assignments.items()):
        newest = {name: _newest_spec(spec, specs.get(naming.service_of(name))) for name, spec in services.items()}
        if newest == services:
            continue
        operation = assignment_operation(host, epoch, newest, unreadable)
        if len(operation["Value"]) > MAX_TRANSACTION_BYTES:
            continue  # Consul could reject it in every cycle, and these settings can wait for the next revision
        size += len(operation["Value"])
        if operations and (size > MAX_TRANSACTION_BYTES or len(operations) >= max_operations):
            break
        updated[host] = newest
        operations.append(operation)
    return updated, operations


def _newest_spec(assigned: ServiceSpec, spec: ServiceSpec | None) -> ServiceSpec:
    if spec is None or spec.revision != assigned.revision:
        return assigned
    return replace(spec, slot=assigned.slot, address=assigned.address, restart_id=assigned.restart_id)


def fit_transaction(
    assignments: Assignments, actions: Sequence[Action], specs: Specs, epoch: int, unreadable: Unreadable | None = None
) -> tuple[Sequence[Action], Assignments, list[dict[str, Any]]]:
    """Return the leading actions that fit in a transaction (at least one), the new assignments and the KV operations."""
    while True:
        updated = apply_actions(assignments, actions, specs)
        operations = [
            assignment_operation(h, epoch, updated[h], unreadable) for h in updated if updated[h] != assignments.get(h)
        ]
        if len(actions) <= 1 or value_bytes(operations) <= MAX_TRANSACTION_BYTES:
            return actions, updated, operations
        actions = actions[: len(actions) // 2]


def action_event(action: Action) -> Event:
    """Return the event that records a placement action."""
    text = f"{action.kind} {action.instance} on {action.host}: {action.reason}"
    return Event(kind=EventKind(action.kind), service=action.service, target=action.host, text=text)
