"""Observe databases, and apply the changes to their members that `plan.py` decides.

Publishing the specs is the only step that takes effect. A deploy that is interrupted before it leaves the data as it was.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from nexus_agents.protocol import keys
from nexus_agents.protocol.capacity import request_mb

from ..common.errors import HostError, MultipleErrors, NexusError, OutdatedPlanError, RefusedError
from ..common.formatting import Reporter
from ..common.polling import Attempts
from ..common.refusals import Refusal
from ..config.model.postgres import MEMBERS, VERSION_VARIABLE, Database, find_databases
from ..config.model.secrets import Secrets
from ..config.model.service import Published, Service, Services
from ..consul_client.kv import KvStore, Put
from ..facts.managers import running_managers
from ..facts.model import Facts
from ..health.postgres.members import query_members, run_in_member
from ..health.postgres.model import find_leader
from ..health.queries import fetch_services_health
from ..placement.capacity import Workload
from ..ssh.fleet import Fleet, for_each_host
from ..ssh.remote import Remote
from ..volumes.model import AWAITING_RESTORE, Placement
from ..volumes.postgres import read_copy, retire_copies, write_seed
from ..volumes.store import PlacementStore
from .expand import with_default_backups, with_layouts
from .passwords import plan_passwords, with_passwords
from .plan import DatabaseChanges, DatabasePlan, DatabaseState, Transition, Workers, check_version, plan_database

_PAUSE_TIMEOUT = 15.0  # seconds for the leader to report the pause


def plan_databases(
    fleet: Fleet, services: Services, facts: Mapping[str, Facts], published: Published, secrets: Secrets
) -> DatabaseChanges:
    """Plan each database of services.yml. Changes no host, and raises NexusError if a change is impossible."""
    passwords = plan_passwords(fleet, services, facts.keys(), published, secrets)
    databases = [(service, service.postgres) for service in services if service.postgres]
    is_replicated = any(settings.members == MEMBERS for _, settings in databases)
    workers = fetch_workers(fleet, facts if is_replicated else {}, published)
    plans = []
    for service, settings in databases:
        state = _observe(fleet, service, published, workers.hosts.keys(), facts.keys())
        check_version(service.name, settings.version, state)
        plans.append(plan := plan_database(service, settings.members, state, workers, time.time()))
        if plan.source and state.deployed:
            _require_restartable(fleet.select(running_managers(fleet.cluster, facts)), plan, published)
        added = (plan.source, *plan.joining) if plan.transition is Transition.CREATE else plan.joining
        workers = workers.reserving(added, request_mb(service))
    placed = {plan.volume: plan.source for plan in plans if plan.source}
    return DatabaseChanges(
        services=with_layouts(with_default_backups(services, fleet.cluster), {p.name: p.layout for p in plans if p.layout}),
        secrets=with_passwords(secrets, passwords),
        published=replace(published, volume_hosts={**published.volume_hosts, **placed}),
        passwords=passwords,
        plans=tuple(plans),
    )


def _require_restartable(servers: Sequence[Remote], plan: DatabasePlan, published: Published) -> None:
    """Raise RefusedError unless the primary will stop the old generation and start the new one."""
    problem, requests = f"the members of {plan.name} cannot change while", KvStore(servers).list_keys(keys.HOST_REQUESTS)
    if plan.name in published.stops:
        raise RefusedError(Refusal.SERVICE_INELIGIBLE, f"{problem} it is stopped", f"inv service.start {plan.name}")
    if any(keys.pause_key(host) in requests for host in (keys.ALL_HOSTS, *plan.state.copies, *plan.joining)):
        raise RefusedError(Refusal.PLACEMENT_PAUSED, f"{problem} placement is paused", "inv resume")
    if keys.drain_key(plan.source) in requests:
        raise RefusedError(Refusal.OUTAGE_RISK, f"{problem} {plan.source} is drained", f"inv host.undrain {plan.source}")


def fetch_workers(fleet: Fleet, facts: Mapping[str, Facts], published: Published) -> Workers:
    """Return the workers in `published`. Only those with `facts` are available."""
    listed = published.hosts.hosts if published.hosts else {}
    hosts, workload = {name: host for name, host in listed.items() if "worker" in host.roles}, Workload()
    if servers := fleet.select(running_managers(fleet.cluster, facts)):
        with suppress(HostError):  # the cluster flow may have yet to start Consul
            workload = fetch_services_health(servers).workload
    available = (hosts.keys() & facts.keys()) - workload.drained
    return Workers(hosts=hosts, free_mb={name: replace(workload, hosts=hosts).free_mb(name) for name in available})


def _observe(
    fleet: Fleet, service: Service, published: Published, workers: Collection[str], reachable: Collection[str]
) -> DatabaseState:
    volume, spec = service.pinned_volumes[0], published.services.get(service.name)
    state = DatabaseState(placed=published.volume_hosts.get(volume, ""), unreachable=frozenset(workers) - {*reachable})
    deployed = find_databases(published.services.values()).get(service.name, Database(spec)) if spec else None
    if deployed and volume in deployed.specs[-1].pinned_volumes:
        down = {member.member_host for member in deployed.members} - {*reachable}
        state = replace(state, deployed=deployed, members=query_members(fleet, deployed.members, skip=down))
        shape = (len(deployed.members) or 1, deployed.specs[-1].env.get(VERSION_VARIABLE))
        if service.postgres and shape == (service.postgres.members, str(service.postgres.version)):
            return state
    copies, errors = for_each_host([fleet[name] for name in workers if name in reachable], partial(read_copy, volume=volume))
    if errors:
        raise MultipleErrors(errors)
    return replace(state, copies={host: copy for host, copy in copies.items() if copy.versions})


def prepare_volumes(
    fleet: Fleet, servers: Sequence[Remote], plans: Sequence[DatabasePlan], published: Published, report: Reporter
) -> tuple[Put, ...]:
    """Prepare the volumes, and return the placements to publish in the same transaction as the specs.

    Args:
        published: As read under the application's lock.

    Raises:
        OutdatedPlanError: The data or the leader has moved since the plan.
        RefusedError: A volume command is unfinished.
    """
    placements = [_new_placement(servers, plan, published, report) for plan in plans if plan.source]
    for plan in plans:
        if plan.paused:
            run_in_member(fleet, plan.paused, ("patronictl", "resume"))
        retire_copies((fleet[host] for host in plan.joining), plan.volume, report)
        if plan.transition is Transition.SHRINK:
            _pause_failover(fleet, plan)
            report(f"{plan.name}: automatic failover is paused")
        elif plan.transition is Transition.RECOVER:
            _require_leaderless(fleet, plan)
        if plan.transition not in (Transition.KEEP, Transition.REATTACH):
            generation = plan.layout.generation if plan.layout else 0
            report(f"{plan.name}: marking the copy on {plan.source} as the one to start from")
            write_seed(fleet[plan.source], plan.volume, generation, may_create=plan.transition is Transition.CREATE)
    return tuple(Put(keys.volume_key(placement.name), placement.value()) for placement in placements)


def _new_placement(servers: Sequence[Remote], plan: DatabasePlan, published: Published, report: Reporter) -> Placement:
    volume, is_new = plan.volume, plan.transition is Transition.CREATE
    # Among members, the primary moves the placement at any time.
    if not plan.state.layout and published.volume_hosts.get(volume, "") != plan.state.placed:
        raise OutdatedPlanError(f"the volume {volume}")
    placement = PlacementStore(servers).get(volume) or Placement(volume, "")
    if placement.hold is not None and not is_new:
        message = f"the members of {plan.name} cannot change while {volume} is held: {placement.hold}"
        raise RefusedError(Refusal.UNFINISHED_OPERATION, message, "finish that command first; see inv volume.list")
    if is_new and placement.hold is None and _has_had_data(servers, volume):
        report(f"{volume} has had data that no reachable host has, so {plan.name} waits for: inv volume.restore {volume}")
        placement = replace(placement, hold=AWAITING_RESTORE, since=round(time.time()), command=f"volume.restore {volume}")
    hosts = (plan.source, *plan.joining)
    return replace(placement, host=plan.source, fenced=tuple(host for host in placement.fenced if host not in hosts))


def _has_had_data(servers: Sequence[Remote], volume: str) -> bool:
    return any(key == keys.volume_marker_key(keys.host_of(key), volume) for key in KvStore(servers).list_keys(keys.REPORTS))


def _pause_failover(fleet: Fleet, plan: DatabasePlan) -> None:
    """Keep the leader on `plan.source`. Otherwise it would hand over when it stops, and miss its successor's commits."""
    member = next(member for member in plan.state.members if member.host == plan.source)
    try:
        with suppress(HostError):  # it fails if an interrupted deploy has paused it, so only the status counts
            run_in_member(fleet, member, ("patronictl", "pause", "--wait"))
        for _ in Attempts(_PAUSE_TIMEOUT, 0.5):
            if (status := query_members(fleet, [member.spec])[0].status) and status.is_paused:
                break
        else:
            raise HostError(plan.source, f"cannot pause the failover of {plan.name}", "inv status; then deploy again")
        if not find_leader([replace(member, status=status)]):
            raise OutdatedPlanError(f"the leader of {plan.name}")
    except BaseException:
        with suppress(NexusError):
            run_in_member(fleet, member, ("patronictl", "resume"))
        raise


def _require_leaderless(fleet: Fleet, plan: DatabasePlan) -> None:
    members = query_members(fleet, [member.spec for member in plan.state.members if member.host in plan.state.copies])
    if find_leader(members) or any(member.is_ready for member in members):
        raise OutdatedPlanError(f"the leader of {plan.name}")


def retire_former_members(fleet: Fleet, plans: Sequence[DatabasePlan], report: Reporter) -> None:
    """Turn the other copies of the databases that have shrunk into old copies. Call it once the single servers are ready."""
    for plan in plans:
        if plan.transition in (Transition.SHRINK, Transition.RECOVER):
            others = [fleet[host] for host in plan.state.copies if host != plan.source]
            retire_copies(others, plan.volume, report, [member.name for member in plan.state.members])
