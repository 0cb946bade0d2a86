"""Observe databases, and apply the changes to their members that `plan.py` decides.

Publishing the specs is the only step that takes effect. A deploy that is interrupted before it leaves the data as it was.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.capacity import request_mb
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import HostError, NexusError, OutdatedPlanError, RefusedError
from ...common.formatting import Reporter, sanitize_line
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.postgres import (
    INTERNAL_VARIABLES,
    MEMBERS,
    PARAMETER_PREFIX,
    RECIPE,
    SERVER,
    VERSION_VARIABLE,
    VOLUME_VARIABLE,
    Database,
    find_databases,
)
from ...config.model.secrets import Secrets
from ...config.model.service import VOLUMES_DIRECTORY, Published, Service, Services
from ...config.placement.capacity import Workload
from ...health.postgres.members import query_members, run_in_member
from ...health.postgres.model import find_leader
from ...health.queries import fetch_services_health
from ...session.consul_client.kv import KvStore, Put
from ...session.context import Session
from ...session.facts.model import Facts
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from ..volumes.model import AWAITING_RESTORE, Placement
from ..volumes.postgres import Disk, read_copies, read_disk, retire_copies, write_seed
from ..volumes.store import PlacementStore
from .expand import choose_recipe, with_default_backups, with_layouts, with_recipes
from .images import check_new_image
from .passwords import plan_passwords, with_passwords
from .plan import DatabaseChanges, DatabasePlan, DatabaseState, Transition, Workers, check_version, plan_database
from .setup import plan_setup, with_extensions

_PAUSE_TIMEOUT = 15.0  # seconds for the leader to report the pause
# The preflight lacks the files that these name, so it omits them unless the growth changes them.
_FILE_PARAMETERS = (f"{PARAMETER_PREFIX}ssl", f"{PARAMETER_PREFIX}log_directory")
_PREFLIGHT_TIMEOUT = 300.0  # seconds


def plan_databases(
    session: Session, services: Services, facts: Mapping[str, Facts], published: Published, secrets: Secrets
) -> DatabaseChanges:
    """Plan each database of services.yml. Changes no host, and raises NexusError if a change is impossible."""
    passwords = plan_passwords(session, services, facts.keys(), published, secrets)
    databases = [(service, service.postgres) for service in services if service.postgres]
    is_replicated = any(settings.members == MEMBERS for _, settings in databases)
    workers = fetch_workers(session, facts if is_replicated else {}, published)
    plans, setups, recipes, entries = [], [], {}, {service.name: service for service in services}
    for service, settings in databases:
        state = _observe(session, service, published, workers.hosts.keys(), facts.keys())
        check_version(service.name, settings.version, state)
        recipes[service.name] = RECIPE if services.updates_databases else choose_recipe(service, state.deployed)
        running = None if service.name in published.stops else state.deployed
        setups.append(plan_setup(session, service, running, recipes[service.name]))
        entries[service.name] = with_extensions(service, state.deployed)
        if settings.members == MEMBERS:
            state = with_disks(session, state, service.pinned_volumes[0], workers)
        plans.append(plan := plan_database(service, settings.members, state, workers, time.time()))
        if plan.source and state.deployed:
            _require_restartable(session.via_running(facts).store, plan, published)
        added = (plan.source, *plan.joining) if plan.transition is Transition.CREATE else plan.joining
        workers = workers.reserving(added, request_mb(service))
    placed = {plan.volume: plan.source for plan in plans if plan.source}
    servers = with_recipes(
        with_default_backups(replace(services, entries=tuple(entries.values())), session.cluster), recipes
    )
    return DatabaseChanges(
        services=with_layouts(servers, {p.name: p.layout for p in plans if p.layout}),
        secrets=with_passwords(secrets, passwords),
        published=replace(published, volume_hosts={**published.volume_hosts, **placed}),
        passwords=passwords,
        plans=tuple(plans),
        setups=tuple(setups),
    )


def _require_restartable(store: KvStore, plan: DatabasePlan, published: Published) -> None:
    """Raise RefusedError unless the primary will stop the old generation and start the new one."""
    problem, requests = f"the members of {plan.name} cannot change while", store.list_keys(keys.HOST_REQUESTS)
    if stop := published.stops.get(plan.name):
        hint = "first recover it with the `replicas` that it had" if stop.for_recovery else f"inv service.start {plan.name}"
        raise RefusedError(Refusal.SERVICE_INELIGIBLE, f"{problem} it is stopped", hint)
    if any(keys.PAUSES.of(host) in requests for host in (keys.ALL_HOSTS, *plan.state.copies, *plan.joining)):
        raise RefusedError(Refusal.PLACEMENT_PAUSED, f"{problem} placement is paused", "inv resume")
    if keys.DRAINS.of(plan.source) in requests:
        raise RefusedError(Refusal.OUTAGE_RISK, f"{problem} {plan.source} is drained", f"inv host.undrain {plan.source}")


def fetch_workers(session: Session, facts: Mapping[str, Facts], published: Published) -> Workers:
    """Return the workers in `published`. Only those with `facts` are available."""
    listed = published.hosts.hosts if published.hosts else {}
    hosts, workload = {name: host for name, host in listed.items() if "worker" in host.roles}, Workload()
    if (running := session.via_running(facts)).managers:
        with suppress(HostError):  # the cluster flow may have yet to start Consul
            workload = fetch_services_health(running).workload
    available = (hosts.keys() & facts.keys()) - workload.drained
    return Workers(hosts=hosts, free_mb={name: replace(workload, hosts=hosts).free_mb(name) for name in available})


def with_disks(session: Session, state: DatabaseState, volume: str, workers: Workers) -> DatabaseState:
    """Add the disks of the available workers, if a member needs a host. A worker that fails counts as full."""
    if state.layout and set(state.layout.hosts) <= workers.hosts.keys():
        return state
    disks, errors = for_each_host([session[name] for name in workers.free_mb], partial(read_disk, volume=volume))
    return replace(state, disks=disks | {error.host: Disk(0, 0) for error in errors})


def _observe(
    session: Session, service: Service, published: Published, workers: Collection[str], reachable: Collection[str]
) -> DatabaseState:
    volume, spec = service.pinned_volumes[0], published.services.get(service.name)
    state = DatabaseState(placed=published.volume_hosts.get(volume, ""), unreachable=frozenset(workers) - {*reachable})
    deployed = find_databases(published.services.values()).get(service.name, Database(spec)) if spec else None
    if deployed and volume in deployed.specs[-1].pinned_volumes:
        down = {member.member_host for member in deployed.members} - {*reachable}
        state = replace(state, deployed=deployed, members=query_members(session, deployed.members, skip=down))
        shape = (len(deployed.members) or 1, deployed.specs[-1].env.get(VERSION_VARIABLE))
        if service.postgres and shape == (service.postgres.members, str(service.postgres.version)):
            return state
    return replace(state, copies=read_copies([session[name] for name in workers if name in reachable], volume))


def prepare_volumes(
    session: Session,
    plans: Sequence[DatabasePlan],
    specs: Mapping[str, ServiceSpec],
    published: Published,
    report: Reporter,
) -> tuple[Put, ...]:
    """Prepare the volumes, and return the placements to publish in the same transaction as the specs.

    Args:
        specs: Those to publish. Their images must be on the hosts.
        published: As read under the application's lock.

    Raises:
        OutdatedPlanError: The data or the leader has moved since the plan.
        RefusedError: A volume command is unfinished, or a new image does not suit the data.
        HostError: The members of a new or growing database would not start.
    """
    for plan in plans:
        if plan.transition in (Transition.CREATE, Transition.GROW):
            _check_member_starts(session[plan.source], plan, find_databases(specs.values())[plan.name].members[0])
        elif plan.transition is Transition.KEEP and plan.state.deployed:
            check_new_image(session, plan.state, find_databases(specs.values())[plan.name])
    placements = [_new_placement(session.store, plan, published, report) for plan in plans if plan.source]
    for plan in plans:
        if plan.paused:
            run_in_member(session, plan.paused, ("patronictl", "resume"))
        retire_copies((session[host] for host in plan.joining), plan.volume, report)
        if plan.transition is Transition.SHRINK:
            _pause_failover(session, plan)
            report(f"{plan.name}: automatic failover is paused")
        elif plan.transition is Transition.RECOVER:
            _require_leaderless(session, plan)
        if plan.transition not in (Transition.KEEP, Transition.REATTACH):
            generation = plan.layout.generation if plan.layout else 0
            report(f"{plan.name}: marking the copy on {plan.source} as the one to start from")
            write_seed(session[plan.source], plan.volume, generation, may_create=plan.transition is Transition.CREATE)
    return tuple(Put(keys.VOLUMES.of(placement.name), placement.value()) for placement in placements)


def _check_member_starts(remote: Remote, plan: DatabasePlan, member: ServiceSpec) -> None:
    """Test the members' image and parameters beside the running server, because no revert crosses a growth."""
    options, libc = ["--rm", "--network=none", "--entrypoint=", f"--memory={member.memory_mb or 0}m"], ""
    if plan.transition is Transition.GROW:
        options.append(f"--volume={VOLUMES_DIRECTORY}/{plan.volume}:{member.env[VOLUME_VARIABLE]}:ro")
        # The data of a server without the `postgres` key has no record of its C library.
        query = remote.run(
            ["docker", "exec", naming.instance_id(plan.name), "sh", "-c", "getconf GNU_LIBC_VERSION || echo musl"]
        )
        libc = "" if query.code else query.stdout.decode(errors="replace").strip()
    before = plan.state.deployed.service.env if plan.state.deployed else member.env
    env = "".join(
        f"{name}={value}\n"
        for name, value in member.env.items()
        if name.startswith((*INTERNAL_VARIABLES, PARAMETER_PREFIX, "PGDATA"))
        and not (name.startswith(_FILE_PARAMETERS) and before.get(name) == value)
    )
    argv = ["docker", "run", *options, "--env-file=/dev/stdin", str(member.image), *SERVER, "preflight", libc]
    if (result := remote.run(argv, [env.encode()], timeout=_PREFLIGHT_TIMEOUT)).code:
        output = [sanitize_line(line) for line in result.stderr.splitlines()[-3:]] or [f"exit code {result.code}"]
        message = "\n".join([f"the members of {plan.name} would not start", *output])
        raise HostError(
            plan.source,
            message,
            f"no service was changed; correct {plan.name} in services.yml, or first deploy it with one member",
        )


def _new_placement(store: KvStore, plan: DatabasePlan, published: Published, report: Reporter) -> Placement:
    volume, is_new = plan.volume, plan.transition is Transition.CREATE
    # Among members, the primary moves the placement at any time.
    if not plan.state.layout and published.volume_hosts.get(volume, "") != plan.state.placed:
        raise OutdatedPlanError(f"the volume {volume}")
    placement = PlacementStore(store).get(volume) or Placement(volume, "")
    if placement.hold is not None and not is_new:
        message = f"the members of {plan.name} cannot change while {volume} is held: {placement.hold}"
        raise RefusedError(Refusal.UNFINISHED_OPERATION, message, "finish that command first; see inv volume.list")
    if is_new and placement.hold is None and _has_had_data(store, volume):
        report(f"{volume} has had data that no reachable host has, so {plan.name} waits for: inv volume.restore {volume}")
        placement = replace(placement, hold=AWAITING_RESTORE, since=round(time.time()), command=f"volume.restore {volume}")
    hosts = (plan.source, *plan.joining)
    return replace(placement, host=plan.source, fenced=tuple(host for host in placement.fenced if host not in hosts))


def _has_had_data(store: KvStore, volume: str) -> bool:
    return any(name == volume for _, name in keys.VOLUME_MARKERS.names_in(store.list_keys(keys.REPORTS)))


def _pause_failover(session: Session, plan: DatabasePlan) -> None:
    """Keep the leader on `plan.source`. Otherwise it would hand over when it stops, and miss its successor's commits."""
    member = next(member for member in plan.state.members if member.host == plan.source)
    try:
        with suppress(HostError):  # it fails if an interrupted deploy has paused it, so only the status counts
            run_in_member(session, member, ("patronictl", "pause", "--wait"))
        for _ in Attempts(_PAUSE_TIMEOUT, 0.5):
            if (status := query_members(session, [member.spec])[0].status) and status.is_paused:
                break
        else:
            raise HostError(plan.source, f"cannot pause the failover of {plan.name}", "inv status; then deploy again")
        if not find_leader([replace(member, status=status)]):
            raise OutdatedPlanError(f"the leader of {plan.name}")
    except BaseException:
        with suppress(NexusError):
            run_in_member(session, member, ("patronictl", "resume"))
        raise


def _require_leaderless(session: Session, plan: DatabasePlan) -> None:
    members = query_members(session, [member.spec for member in plan.state.members if member.host in plan.state.copies])
    if find_leader(members) or any(member.is_ready for member in members):
        raise OutdatedPlanError(f"the leader of {plan.name}")


def retire_former_members(session: Session, plans: Sequence[DatabasePlan]) -> None:
    """Turn the other copies of the databases that have shrunk into old copies. Call it once the single servers are ready."""
    for plan in plans:
        if plan.transition in (Transition.SHRINK, Transition.RECOVER):
            others = [session[host] for host in plan.state.copies if host != plan.source]
            retire_copies(others, plan.volume, session.report, [member.name for member in plan.state.members])
