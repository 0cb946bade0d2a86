"""Give planned instances their addresses, and refuse those that do not fit.

A host has limited addresses and ports, and its assignment and the network table must each fit in a Consul transaction.
After a refusal the planner runs again with that host's capacity, so that it chooses another. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ..protocol.codec import encode
from .assignments import MAX_TRANSACTION_BYTES, Assignments, Specs
from .jobs import JobInputs, JobState, JobStep, next_job_step
from .network_table import NetworkPlanner, assigned_addresses, has_network, make_endpoint
from .placement.model import Action, DesiredService, ObservedState, PlacementPlan
from .placement.planner import plan_placement

MAX_INSTANCES = 300  # per host, including those without an address; limits the time to decode its report
# Both in bytes of JSON, which grows by a third in a transaction.
MAX_ASSIGNMENT_BYTES = MAX_TRANSACTION_BYTES * 3 // 4 - 10_000  # leaves space for settings that change without a restart
MAX_TABLE_BYTES = 260_000  # with the ledger; leaves space for draining endpoints and updates in place


class _NoCapacityError(Exception):
    """An instance does not fit. The message has the reason and a hint."""


class _PortInUseError(_NoCapacityError):
    """A port is being handed over. That needs no operator, so a deploy must keep waiting."""


Refusals = dict[tuple[str, str], _NoCapacityError]  # by service and host


@dataclass(frozen=True, slots=True)
class Admission:
    """The state to which actions are applied. `specs` has the versions that they assign."""

    network: NetworkPlanner
    assignments: Assignments
    specs: Specs

    def admit(self, actions: Sequence[Action]) -> tuple[list[Action], Refusals]:
        """Return the actions that fit, with their addresses, and why the others do not.

        A service's removals after a refusal are dropped too, because they can depend on the refused instance.
        """
        if all(action.kind == "remove" for action in actions):
            return list(actions), {}
        usage, admitted, refusals = _Usage(self), list[Action](), Refusals()
        for action in actions:
            if action.kind == "remove":
                admitted += [] if any(service == action.service for service, _ in refusals) else [action]
            elif (action.service, action.host) not in refusals:
                try:
                    admitted.append(usage.add(action))
                except _NoCapacityError as error:
                    refusals[action.service, action.host] = error
        return admitted, refusals


class _Usage:
    """The addresses and bytes in use while a plan is admitted. What a removal frees counts from the next cycle."""

    def __init__(self, admission: Admission) -> None:
        self._network, self._assignments, self._specs = admission.network, admission.assignments, admission.specs
        self._services = self._network.services(self._assignments)
        self._taken = assigned_addresses(self._assignments)
        self._table_bytes = len(encode([self._services, self._network.ledger, self._network.inputs.hosts]))
        self._sizes: dict[str, dict[str, int]] = {}  # host -> instance -> bytes

    def add(self, action: Action) -> Action:
        """Count a new or replaced instance, and return its action with the address. Raises _NoCapacityError."""
        host, instance, spec = action.host, action.instance, self._specs[action.service]
        if has_network(spec) and action.service not in self._services:
            raise _NoCapacityError(self._network.pool.shortage(None))
        # A holder that needs a taken port itself is not awaited, or two services could never swap their ports.
        if holders := [name for name in self._port_holders(action.service, host) if not self._port_holders(name, host)]:
            raise _PortInUseError(f"{holders[0]} still uses its port on {host}")
        address = self._address(action) if has_network(spec) and not spec.uses_host_ports else None
        sizes, size = self._sizes_on(host), len(encode({instance: replace(spec, slot=action.slot, address=address)}))
        growth = size - sizes.get(instance, 0)
        if growth > 0 and sum(sizes.values()) + growth > MAX_ASSIGNMENT_BYTES:
            raise _NoCapacityError(
                f"the settings of all instances on {host} would exceed {MAX_ASSIGNMENT_BYTES // 1000} kB: "
                "add a worker, or move long env values and arguments into files"
            )
        if instance not in sizes and len(sizes) >= MAX_INSTANCES:
            raise _NoCapacityError(f"{host} has reached the limit of {MAX_INSTANCES} instances: add a worker")
        if instance not in sizes and has_network(spec):
            added = len(encode([make_endpoint(host, instance, spec, address or ""), address, action.service]))
            if self._table_bytes + added > MAX_TABLE_BYTES:
                raise _NoCapacityError(
                    f"the network table would exceed {MAX_TABLE_BYTES // 1000} kB: use fewer instances or ports"
                )
            self._table_bytes += added
        sizes[instance] = size
        self._taken.update([address] if address else [])
        return replace(action, address=address)

    def _port_holders(self, service: str, host: str) -> list[str]:
        """Return the other services that listen on a port of the host that this service's desired version needs."""
        spec = self._specs.get(service)
        if spec is None or not spec.uses_host_ports:
            return []
        needed = {(port.container, port.protocol) for port in make_endpoint(host, service, spec, "").ports}
        return [
            name
            for name, entry in self._services.items()
            for endpoint in entry.endpoints
            if name != service and endpoint.host == host and endpoint.host_network
            if any((port.container, port.protocol) in needed for port in endpoint.ports)
        ]

    def _address(self, action: Action) -> str:
        """An instance that is replaced in place, or assigned again while it still runs, keeps its address."""
        for endpoint in self._services[action.service].endpoints:
            if (endpoint.host, endpoint.instance) == (action.host, action.instance) and not endpoint.host_network:
                return endpoint.address
        if address := self._network.pool.instance_address(action.service, action.host, self._taken):
            return address
        raise _NoCapacityError(self._network.pool.shortage(action.host))

    def _sizes_on(self, host: str) -> dict[str, int]:
        if host not in self._sizes:
            specs = {**self._network.inputs.unreadable.get(host, {}), **self._assignments.get(host, {})}
            self._sizes[host] = {instance: len(encode({instance: spec})) for instance, spec in specs.items()}
        return self._sizes[host]


def plan_within_limits(
    observed: ObservedState, desired: Mapping[str, DesiredService], admission: Admission
) -> PlacementPlan:
    """Return a plan whose actions all fit. `waiting` includes the services that lack an instance because of a limit."""
    reasons: dict[str, _NoCapacityError] = {}
    while True:  # ends because capacities only decrease
        plan = plan_placement(observed, desired)
        actions, refusals = admission.admit((*plan.actions, *plan.deferred))
        reasons |= {service: reason for (service, _), reason in sorted(refusals.items())}
        placed = Counter((a.service, a.host) for a in actions if a.kind == "place")
        capacity = {key: min(placed[key], observed.capacity.get(key, placed[key])) for key in refusals}
        if capacity.items() <= observed.capacity.items():
            break
        observed = replace(observed, capacity={**observed.capacity, **capacity})
    actions = [action for action in actions if replace(action, address=None) not in plan.deferred]
    blocked = plan.incomplete | {service for service, _ in refusals}
    waiting = {
        name: f"is waiting: {reason}{_update_hint(desired[name], observed)}"
        for name, reason in reasons.items()
        if name in blocked
    }
    notes = (*plan.notes, *(f"{name} {reason}" for name, reason in waiting.items()))
    waiting = {name: text for name, text in waiting.items() if not isinstance(reasons[name], _PortInUseError)}
    return replace(plan, actions=tuple(actions), notes=notes, waiting={**plan.waiting, **waiting})


def _update_hint(service: DesiredService, observed: ObservedState) -> str:
    revisions = {revision for host in observed.assignments for revision in observed.assigned(service.name, host).values()}
    return "; `update: stop-first` needs no extra instance" if service.can_overlap and revisions - {service.revision} else ""


def next_admitted_job_step(
    specs: Specs, states: Mapping[str, JobState], inputs: JobInputs, network: NetworkPlanner, now: float
) -> JobStep | None:
    """Return the result of `next_job_step`. A new run has its address, on a worker where it fits."""
    while (step := next_job_step(specs, states, inputs, now)) and step.action and step.spec:
        actions, refusals = Admission(network, inputs.assignments, {step.name: step.spec}).admit([step.action])
        if actions:
            return replace(step, action=actions[0])
        inputs = replace(inputs, refusals={**inputs.refusals, **{key: str(error) for key, error in refusals.items()}})
    return step
