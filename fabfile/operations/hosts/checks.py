"""Decide whether hosts can be removed, replaced or destroyed, and describe the effects.

A replacement gives a new machine the name of an old one, so the two are never in the cluster at the same time. An
interrupted replacement is resumed from the observed state. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.hosts import DrainPurpose

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host, majority
from ...config.model.postgres import Database
from ...config.placement.capacity import Workload
from ...config.placement.outages import UNMOVABLE, Cause, Effect, Outage, describe_impacts, unmovable_services
from ...deploy.plan.waves import Wave
from ...health.newest_data import recovery_commands
from ...session.consul_client.quorum import Quorum
from ...session.facts.identity import HostIdentity, read_identities
from ...session.facts.managers import describe_fault_tolerance, running_managers
from ...session.facts.model import Facts

CERTIFICATE_NOTE = "the old certificate, as Consul cannot revoke it. If it may have leaked: inv secrets.rotate certs"
REMOVAL_DRAIN_REASON = "it leaves the cluster"


@dataclass(frozen=True, slots=True)
class Removal:
    """The state of a host that is about to be removed, collected before anything changes.

    Attributes:
        dead: The operator has declared the host permanently lost.
        ssh_error: Why the host is unreachable over SSH. Empty if it is reachable.
        alive: Whether Consul reports the host as alive. None if it is not a member.
        quorum: None if there is no Raft leader.
        volumes: The volumes on the host, each with the services that use it.
        leave_volumes: Allow the volumes to be left behind, which stops their services.
        services: The services with an instance on the host.
        is_other_machine: The machine at the host's address has another SSH key or lacks the host's cluster identity.
        replacement_address: The new machine's address, if `host.replace` has already drained the host.
        command: The command that removes the host, as typed. Empty means `host.remove`.
        per_host_volumes: Volumes of services with `replicas: all`, of which each worker has its own.
        outage: What happens to the services without the host.
        backed_up: The volumes of a dead host that have scheduled backups.
        restores: The host on which to restore each of them, if that was requested or is offered.
        broken: The services that were already unhealthy for another reason than this host.
        databases: Those with a member on the host. Their volumes are not in `volumes`, because other hosts have the data.
        leaderless: The databases that are down for lack of members.
        newer_backups: The host's standby volumes whose newest backup is newer than the standby's copy.
    """

    cluster: Cluster
    host: Host
    dead: bool = False
    ssh_error: str = ""
    alive: bool | None = True
    quorum: Quorum | None = None
    volumes: Mapping[str, Collection[str]] = field(default_factory=dict)
    leave_volumes: bool = False
    services: tuple[str, ...] = ()
    is_other_machine: bool = False
    replacement_address: str | None = None
    command: str = ""
    per_host_volumes: tuple[str, ...] = ()
    outage: Outage = field(default_factory=Outage)
    workload: Workload = field(default_factory=Workload, compare=False, repr=False)
    backed_up: tuple[str, ...] = ()
    restores: Mapping[str, str] = field(default_factory=dict)
    broken: tuple[str, ...] = ()
    databases: tuple[Database, ...] = ()
    leaderless: frozenset[str] = frozenset()
    newer_backups: frozenset[str] = frozenset()

    @property
    def newer_copies(self) -> set[str]:
        """The volumes whose newest data outside this host is on an available standby."""
        available = self.workload.live_hosts - {self.host.name}
        records = (record for record in self.workload.standbys.values() if record.standby in available)
        return {name for record in records for name in record.volumes} - self.newer_backups

    @property
    def arguments(self) -> str:
        """The removal command without the program name and options, such as `host.remove w1`."""
        return self.command or f"host.remove {self.host.name}"

    @property
    def command_line(self) -> str:
        """The removal command without options, such as `inv host.remove w1`."""
        return f"inv {self.arguments}"

    @property
    def remaining_managers(self) -> tuple[str, ...]:
        """The names of the other managers."""
        return tuple(h.name for h in self.cluster.hosts_with_role("manager") if h != self.host)


def check_removal(removal: Removal) -> None:
    """Raise RefusedError, with a hint, if the host cannot be removed now."""
    name = removal.host.name
    if removal.host.has_role("manager") and not removal.remaining_managers:
        raise RefusedError(
            Refusal.LAST_MANAGER,
            f"{name} is the only manager of {removal.cluster.name}, and a cluster needs at least one",
            "add another manager first, or remove the whole cluster: inv destroy",
        )
    if removal.dead:
        _check_dead(removal)
    elif removal.ssh_error:
        raise RefusedError(
            Refusal.HOST_UNREACHABLE,
            f"{name} is unreachable: {removal.ssh_error}",
            f"fix the connection; if the host is permanently lost: {removal.command_line} --dead",
        )
    if removal.quorum is None:
        raise RefusedError(
            Refusal.NO_LEADER,
            "the cluster has no Raft leader, so no host can be removed",
            "inv status; docs/runbook/lost-quorum.md",
        )
    if name in removal.quorum.healthy or name in removal.quorum.unhealthy:
        _check_quorum(removal, removal.quorum)
    _check_volumes(removal)


def _check_volumes(removal: Removal) -> None:
    workload, name = removal.workload, removal.host.name
    for record in () if removal.dead or removal.leave_volumes else workload.standbys.values():
        if record.standby == name and record.active not in workload.live_hosts:
            raise RefusedError(
                Refusal.HOST_HAS_VOLUMES,
                f"{name} has the only available copy of {', '.join(record.volumes)}, because {record.active} is down",
                f"recover {record.active}, or first run inv volume.move {record.volumes[0]} {name}",
            )
    left = sorted(removal.volumes.keys() - removal.restores.keys())
    if not left or removal.leave_volumes:
        return
    on_standby = removal.newer_copies.intersection(left)
    if removal.dead and (copied := next((r for r in workload.standbys.values() if on_standby & set(r.volumes)), None)):
        hint = f"continue from the newest data: {recovery_commands(copied, copied.volumes, removal.newer_backups)}"
    elif removal.backed_up and not removal.restores:
        hint = f"to restore the newest backup of {', '.join(removal.backed_up)}: --restore"
    elif removal.dead:
        hint = f"if you have a backup: inv volume.restore {left[0]} [FILE] --host HOST"
    else:
        hint = f"inv volume.move {left[0]} HOST"
    raise RefusedError(
        Refusal.HOST_HAS_VOLUMES,
        f"{removal.host.name} has the data of {', '.join(left)}",
        f"{hint}; to leave the data behind: --leave-volumes{' --restore' if removal.restores else ''}",
    )


def check_not_backup_destination(cluster: Cluster, host: Host) -> None:
    """Raise RefusedError if `backups` names the host, because hosts.yml would be invalid without it."""
    for name, destination in cluster.backups.items():
        if destination.host == host.name:
            raise RefusedError(
                Refusal.HOST_HAS_BACKUPS,
                f"{host.name} stores the backups of {name}, in {destination.path}",
                f"first change or delete backups.{name} in {cluster.source.name}; "
                "to take the existing backups along, see docs/reference/backups.md#move-backups-to-another-host",
            )


def check_no_downtime(removal: Removal) -> None:
    """Raise RefusedError if services need this live host as their load balancer, or as a worker."""
    if removal.dead:
        return
    if impacts := removal.outage.caused_by(Cause.BALANCER):
        reason, remedy = Refusal.OUTAGE_RISK, "run inv host.add ADDRESS --roles loadbalancer"
    elif impacts := removal.outage.caused_by(Cause.WORKER, Cause.CAPACITY):
        reason, remedy = Refusal.NO_CAPACITY, impacts[0].remedy
    else:
        return
    lines = (f"without {removal.host.name}, {line}" for line, _ in describe_impacts(impacts))
    raise RefusedError(reason, "\n".join(lines), f"first {remedy}; or use {removal.command_line} --allow-downtime")


def check_drainable(workload: Workload, hosts: Collection[str]) -> None:
    """Raise RefusedError if the drain of one of these hosts would not finish without --allow-downtime."""
    if found := [(host, impact) for host in hosts for impact in unmovable_services(workload, host)]:
        lines = (f"{host} cannot be drained: {impact.service} cannot move, as {impact.reason}" for host, impact in found)
        remedy = "move the volume: inv volume.move" if found[0][1].subject else found[0][1].remedy
        hint = f"--allow-downtime temporarily stops services that cannot move; or first {remedy}"
        raise RefusedError(Refusal.HOST_HAS_SERVICES, "\n".join(lines), hint)


def check_unlisted_removal(cluster: Cluster, name: str, alive: bool | None, drained_for: DrainPurpose | None) -> None:
    """Raise RefusedError for a live member whose entry was deleted by hand: removal would isolate its running services."""
    if alive and drained_for is not DrainPurpose.REMOVE:
        raise RefusedError(
            Refusal.UNLISTED_MEMBER,
            f"{name} is not in {cluster.source.name}, but is alive in the cluster and was not drained for removal",
            f"restore its entry, then run inv host.remove {name}",
        )


def _check_dead(removal: Removal) -> None:
    name = removal.host.name
    if not removal.ssh_error:
        raise RefusedError(
            Refusal.HOST_REACHABLE,
            f"{name} is reachable, so it is not dead",
            f"run {removal.command_line} without --dead to move its services first",
        )
    if removal.alive:
        raise RefusedError(
            Refusal.HOST_ALIVE,
            f"{name} is unreachable from here, but the other hosts can reach it and its services are running",
            f"fix the connection, or power off the host: {removal.ssh_error}",
        )


def _check_quorum(removal: Removal, quorum: Quorum) -> None:
    """Require a healthy majority both before the removal, to commit it, and after it."""
    name, healthy = removal.host.name, quorum.healthy - {removal.host.name}
    voters = len(quorum.healthy) + len(quorum.unhealthy)
    if len(quorum.healthy) < quorum.majority or len(healthy) < majority(voters - 1):
        unhealthy = "; ".join(f"{other} {reason}" for other, reason in sorted(quorum.unhealthy.items()) if other != name)
        raise RefusedError(
            Refusal.QUORUM_AT_RISK,
            f"without {name}, {len(healthy)} of {voters - 1} managers are healthy: no majority ({unhealthy})",
            "recover the other managers first: inv status",
        )


def describe_removal(removal: Removal, entry: tuple[int, str], tokens: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield a (topic, description) pair for each effect of the removal.

    Args:
        entry: The line number and text of the host's entry in hosts.yml.
        tokens: The names of the host's ACL tokens.
    """
    yield from describe_role_effects(removal)
    yield "revoked", f"its tokens ({', '.join(sorted(tokens))})"
    yield "valid", CERTIFICATE_NOTE
    line, text = entry
    yield removal.cluster.source.name, f"line {line} is deleted: {' '.join(text.split())}"
    yield "deploy", "of all other hosts follows; it does not apply services.yml"
    if removal.dead:
        yield "machine", f"keeps its disk: {secret_rotation_hint(removal.host)}"
    else:
        yield "machine", "is cleaned: restored to its state before the first deploy"


def secret_rotation_hint(host: Host) -> str:
    """Return the secrets to rotate for a host that was not cleaned. A manager's disk also has the management token."""
    kinds = "gossip, then tokens, then certs" if host.has_role("manager") else "gossip, then certs"
    return f"if others can access it, run inv secrets.rotate {kinds}"


def _waiting_services_note(users: Collection[str]) -> str:
    if not users:
        return "no service uses it"
    return f"{', '.join(sorted(users))} {'waits' if len(users) == 1 else 'wait'} for it until you run inv volume.restore"


def describe_role_effects(removal: Removal) -> Iterator[tuple[str, str]]:
    """Yield (topic, description) pairs for the effects on services, data, the quorum and users."""
    host, cluster = removal.host, removal.cluster
    stuck = removal.outage.caused_by(*UNMOVABLE)
    if moving := ", ".join(sorted({*removal.services} - {i.service for i in stuck if i.effect is Effect.DOWN})):
        how = "already moved, or will be soon" if removal.dead else "started elsewhere before stopping here"
        yield "services", f"{moving}: {how}"
    for line, _ in describe_impacts(removal.outage.caused_by(Cause.WORKER, Cause.CAPACITY)):
        yield "capacity", f"without {host.name}, {line}"
    fate = "is lost with it" if removal.dead else "stays on its disk"
    for volume, users in sorted(removal.volumes.items()):
        if target := removal.restores.get(volume):
            place = "the new machine" if target == host.name else target
            yield "volume", f"{volume} is restored on {place} from its newest backup; later changes are lost"
        else:
            yield "volume", f"{volume} {fate}; {_waiting_services_note(users)}"
    for record in removal.workload.standbys.values():
        names = ", ".join(record.volumes)
        if host.name in record.hosts and removal.volumes.keys().isdisjoint(record.volumes):
            move = f"{names}: moved to {record.standby} first, without a loss" if record.active == host.name else names
            successor = "the new machine" if removal.command else "another worker, if there is one,"
            yield "standby", f"{move}; {successor} becomes the standby"
    if removal.dead and removal.volumes and not removal.is_other_machine:
        yield "power", "keep the old machine off: it cannot rejoin, and would run its services on stale data"
    for database in removal.databases:
        successor = "the new machine" if removal.command else "a spare worker, or else the next one that is added,"
        effect = f"{successor} copies the data from the leader"
        if database.name in removal.leaderless:
            effect = "it has no leader to copy from until another one returns: see docs/runbook/database-members-lost.md"
        yield "database", f"{database.name} loses a member; {effect}"
    for volume in removal.per_host_volumes:
        yield "volume", f"{volume} (replicas: all): this host's data {fate}, and is not copied to another host"
    for name, destination in cluster.backups.items():
        if destination.host == host.name:
            yield "backups", f"{destination.path} {fate}, and {name} starts empty: see docs/guides/backups.md"
    if host.has_role("worker"):
        yield "data", "permanently deleted: the services' state directories, /var/lib/nexus-svc-*"
    if host.has_role("manager"):
        remaining = len(removal.remaining_managers)
        yield "managers", f"{remaining} {'is' if remaining == 1 else 'are'} left: {describe_fault_tolerance(remaining)}"
    if host.has_role("loadbalancer"):
        others = [h.name for h in cluster.hosts_with_role("loadbalancer") if h != host]
        advice = (
            f"point DNS to {', '.join(others)} first" if others else "it is the only one, so services become unreachable"
        )
        if others and cluster.dns:
            advice = "it is withdrawn from the managed records first"
        yield "users", f"connect to this load balancer while DNS points to it: {advice}"


def replacement_drain_reason(address: str) -> str:
    """Return the drain reason for a host that is being replaced."""
    return f"{address} takes its place"


def removal_for_replacement(old: Removal, address: str) -> Removal | None:
    """Return the removal of the old machine, or None if the machine at `address` has already taken over its name.

    Raises:
        RefusedError: There is no evidence of a new machine.
    """
    name = old.host.name
    if address != old.host.ssh:
        return old
    if old.is_other_machine:
        return replace(old, dead=True, ssh_error="another machine is at its address")
    hint = f"give the new machine's address: inv host.replace {name} ADDRESS"
    if old.ssh_error:
        raise RefusedError(
            Refusal.HOST_UNREACHABLE,
            f"{name} is unreachable: {old.ssh_error}",
            f"if it was reinstalled, start it; otherwise {hint}",
        )
    if old.replacement_address == address:
        return None
    raise RefusedError(
        Refusal.NOTHING_TO_REPLACE,
        f"{address} is already {name} and is reachable: there is nothing to replace",
        f"{hint}; or reinstall it first",
    )


def check_new_machine(new: Host, facts: Facts, identity: HostIdentity | None, cluster_id: str | None) -> None:
    """Check that a machine can take over a host's name.

    Raises:
        RefusedError: The machine already belongs to a cluster.
        InputError: The machine does not have the cluster address that hosts.yml specifies.
    """
    if identity and identity.id == cluster_id:
        name = identity.host or "a host"
        moved_hint = f"only its address changed: update hosts.yml, then run inv trust --hosts {name}, inv deploy --hosts all"
        in_use_hint = f"to reuse the machine, first run inv host.remove {name}"
        raise RefusedError(
            Refusal.ALREADY_MEMBER, f"{new.ssh} is {name} of this cluster", moved_hint if name == new.name else in_use_hint
        )
    if identity:
        raise RefusedError(
            Refusal.OTHER_CLUSTER,
            f"{new.ssh} belongs to another cluster: {identity.cluster} (id {identity.id})",
            "run inv destroy with that cluster's hosts.yml, or reinstall the machine",
        )
    addresses = sorted({ip for _, ip in facts.addresses})
    if new.address and new.address not in addresses:
        configured = f"hosts.yml sets `address: {new.address}` for {new.name}"
        raise InputError(
            [f"{configured}, but the new machine has {', '.join(addresses) or 'none'}"],
            f"specify its address in the cluster: --cluster-address {addresses[0] if addresses else 'IP'}",
        )


def check_member_architecture(removal: Removal, architecture: str | None) -> None:
    """Raise RefusedError if the new machine would bring another architecture into a database."""
    for database in removal.databases:
        hosts = database.layout.hosts if database.layout else ()
        used = {host.architecture for name, host in removal.workload.hosts.items() if name in hosts and host.architecture}
        if used and architecture not in used:
            raise RefusedError(
                Refusal.ARCHITECTURE_MISMATCH,
                f"the new machine is {architecture}, but the members of {database.name} are {min(used)}",
                f"use an {min(used)} machine, or first deploy {database.name} with `replicas: 1`",
            )


def describe_replacement(
    removal: Removal, address: str, line: int, edits: Mapping[str, tuple[str, str]], tokens: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield a (topic, description) pair for each effect of the replacement.

    Args:
        line: The line number of the host's entry in hosts.yml.
        edits: The old and new value of each key that changes in that entry.
        tokens: The names of the host's ACL tokens.
    """
    host, cluster = removal.host, removal.cluster
    if removal.is_other_machine and removal.dead:
        yield "old host", "another machine is at its address; it is removed from Consul"
    elif removal.dead:
        yield "old host", f"leaves Consul. It keeps its disk: {secret_rotation_hint(host)}"
    else:
        yield "old host", "leaves Consul and is cleaned: restored to its state before the first deploy"
    for topic, effect in describe_role_effects(removal):
        yield topic, f"{effect}, until the new host is a voter" if topic == "managers" else effect
    yield "new host", f"{address}: deployed as {host.name}, a {' and '.join(host.roles)}"
    yield "revoked", f"the old tokens ({', '.join(sorted(tokens))}); the new machine gets new tokens and a certificate"
    yield "valid", CERTIFICATE_NOTE
    changes = ", ".join(f"{key}: {old} becomes {new}" for key, (old, new) in edits.items())
    yield cluster.source.name, f"line {line}: {changes}" if changes else "is unchanged"
    yield "deploy", "of all hosts follows; it does not apply services.yml"


def remaining_hosts(cluster: Cluster, facts: Mapping[str, Facts], selected: Collection[Host]) -> tuple[Host, ...]:
    """Return the unselected hosts that are or may be in the cluster: those that are deployed or unreachable."""
    deployed = read_identities(facts)
    return tuple(h for h in cluster.hosts if h not in selected and (h.name in deployed or h.name not in facts))


def check_destroy_quorum(cluster: Cluster, facts: Mapping[str, Facts], selected: Collection[Host]) -> None:
    """Raise RefusedError if the remaining hosts would be unable to elect a leader."""
    remaining, deployed = remaining_hosts(cluster, facts, selected), read_identities(facts)
    leaving = [h.name for h in selected if h.name in deployed and "manager" in (deployed[h.name].roles or h.roles)]
    if not remaining or not leaving:
        return
    servers = len(leaving) + sum(h.has_role("manager") for h in remaining)
    running = sum(h in remaining for h in running_managers(cluster, facts))
    if running < majority(servers):
        raise RefusedError(
            Refusal.QUORUM_AT_RISK,
            f"without {', '.join(leaving)}, {running} of {servers} managers would be running: no majority, so the rest of "
            f"{cluster.name} could not make any changes",
            f"to remove one manager: inv host.remove {leaving[0]}; to remove the whole cluster: inv destroy",
        )


def destroy_waves(hosts: Collection[Host]) -> list[Wave]:
    """Group hosts by role. Load balancers go first, so that no traffic reaches a stopping service, and managers last."""
    managers = tuple(h.name for h in hosts if h.has_role("manager"))
    balancers = tuple(h.name for h in hosts if h.has_role("loadbalancer") and h.name not in managers)
    workers = tuple(h.name for h in hosts if h.name not in (*managers, *balancers))
    kinds = (("load balancers", balancers), ("workers", workers), ("managers", managers))
    return [Wave(title, names) for title, names in kinds if names]
