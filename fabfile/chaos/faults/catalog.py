"""Look up faults and validate their arguments."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...common.errors import InputError
from ...common.formatting import quote_value
from ...config.model.cluster import Role
from ...config.yaml.schema import did_you_mean
from . import hosts, network, operator_actions, postgres, processes, resources
from .model import Fault

MAX_TTL = 3600  # maximum duration of a fault in seconds; the script on the host enforces the same limit

GAMEDAY_FAULTS: Mapping[str, Fault] = {
    fault.name: fault
    for fault in (
        *processes.PROCESS_FAULTS,
        *operator_actions.DEPLOY_FAULTS,
        postgres.KILL_DATABASE,
        *hosts.HOST_FAULTS,
        *network.NETWORK_FAULTS,
        *resources.RESOURCE_FAULTS,
    )
}
# Adds the faults that only an operator's commands repair. They run individually, never in a gameday.
ALL_FAULTS: Mapping[str, Fault] = {
    **GAMEDAY_FAULTS,
    **{fault.name: fault for fault in operator_actions.MANUAL_RECOVERY_FAULTS},
}


def get_fault(name: str) -> Fault:
    """Return the fault with this name. Raises InputError if it is unknown."""
    if name == "restore-volume":
        raise InputError([f"{name} injects no fault; volume.list shows its results"], f"inv chaos.{name} --help")
    if name not in ALL_FAULTS:
        suggestion = did_you_mean(name, ALL_FAULTS) or "see the list"
        raise InputError([f"unknown fault {quote_value(name)}; {suggestion}"], "inv chaos.list")
    return ALL_FAULTS[name]


def resolve_arguments(fault: Fault, given: Mapping[str, str]) -> dict[str, str]:
    """Return the value of every argument in declaration order, with defaults applied.

    Raises:
        InputError: An argument is unknown or invalid. Lists every problem as `NAME: cause`.
    """
    known = {argument.name: argument for argument in fault.arguments}
    errors = [
        f"{quote_value(name)}: unknown argument for {fault.name}; "
        + (did_you_mean(name, known) or (f"valid arguments: {', '.join(known)}" if known else "it takes no arguments"))
        for name in given
        if name not in known
    ]
    values = {name: given.get(name, argument.default) for name, argument in known.items()}
    errors += [f"{n}: {quote_value(v)} is not {known[n].expected}" for n, v in values.items() if not known[n].accepts(v)]
    if errors:
        raise InputError(errors, f"inv chaos.list --drill {fault.name}")
    return values


def required_role(fault: Fault, values: Mapping[str, str]) -> Role | None:
    """Return the role that a target host must have, or None if any host can be a target."""
    first = next(iter(values.values()), "")
    return fault.role_by_value.get(first, fault.role)


def affected_unit(fault: Fault, values: Mapping[str, str], instance: str | None = None) -> str | None:
    """Return the systemd unit that the fault affects, or None if it affects no particular unit."""
    return None if fault.unit is None else fault.unit.format_map({**values, "instance": instance})


def script_arguments(
    fault: Fault, values: Mapping[str, str], instance: str | None = None, peers: Sequence[str] = ()
) -> tuple[str, ...]:
    """Return the WORD arguments of `fault.sh ROOT arm ID FAULT SECONDS WORD...`.

    Args:
        instance: The name of the target instance, or of the service if the fault applies to all its instances.
        peers: The result of `targets.peer_addresses`.
    """
    instances = (instance,) if fault.targets_instance and instance else ()
    return (*instances, *values.values(), *peers)
