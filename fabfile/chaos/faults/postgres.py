"""The fault that takes down the leader of a replicated database, and how the other faults treat such a database."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...common.errors import InputError, RefusedError
from ...common.formatting import quote_value
from ...common.refusals import Refusal
from ...config.model.postgres import MEMBERS
from ...config.model.service import Services
from ...health.postgres.model import Member, find_leader
from ..limits import DrillGuarantee
from .model import Fault
from .targets import Target

KILL_DATABASE = Fault(
    name="kill-database",
    summary="Take down a database's leader and count rows",
    description="Freezes the leader of a replicated database until a standby has taken over, then kills it.",
    measures="Whether every acknowledged row of a scratch database survives, and how long writes pause.",
    target_kinds=("service",),
    default_target="service:NAME",
    targets_instance=True,
    targets_leader=True,
    capabilities=("docker",),
    unit="nexus-svc-{instance}.service",
    losses=frozenset({"instances"}),
    ttl=120,
    detection="none",
    recovery="writable",
    guarantee=DrillGuarantee("no acknowledged row is lost; writes resume within 30 s", 30),
    gameday_position=165,
)


def resolve_leader(spec: str, databases: Mapping[str, Sequence[Member]]) -> Target:
    """Return the leader of the database that `spec` names, or else of the first replicated one.

    Raises:
        InputError: `spec` does not name a database.
        RefusedError: The database cannot fail over now.
    """
    if not databases:
        raise RefusedError(Refusal.SERVICE_INELIGIBLE, "no service has the key `postgres`", "see docs/guides/postgres.md")
    targets = {f"service:{name}": name for name in databases}
    if spec and spec not in targets:
        raise InputError([f"--target {quote_value(spec)}: is not a database"], f"valid targets: {', '.join(targets)}")
    name = targets[spec] if spec else max(databases, key=lambda name: len(databases[name]))
    if not databases[name]:
        hint = f"set `replicas: {MEMBERS}`, or run inv chaos.lose-volume-host"
        raise RefusedError(Refusal.SERVICE_INELIGIBLE, f"{name} has one member, so no standby could take over", hint)
    leader = require_leader(databases[name])
    return Target((leader.host,), leader.name, f"{leader.name} on {leader.host}, the leader of {name}")


def require_leader(members: Sequence[Member]) -> Member:
    """Return the leader. Raises RefusedError unless the database could lose it and continue."""
    leader = find_leader(members)
    if unready := [member.name for member in members if not member.is_ready]:
        problem = "; ".join(f"{name} is not ready" for name in unready)
    elif leader is None or not leader.is_writable:
        problem = "no member accepts writes"
    elif leader.status and leader.status.is_paused:
        problem = "automatic failover is paused"
    else:
        return leader
    hint = "nothing was injected; run inv status for details"
    raise RefusedError(Refusal.CLUSTER_UNHEALTHY, f"the database is degraded: {problem}", hint)


def ineligible_services(fault: Fault, services: Services) -> dict[str, str]:
    """Return the members and proxies to which the fault's guarantee does not apply, each with the reason."""
    if fault.targets_leader or not (fault.targets_instance or fault.stateful_only):
        return {}
    return {s.name: f"is part of a replicated database: use chaos.{KILL_DATABASE.name}" for s in services if s.group}
