"""Probe the hosts and query Consul before a deploy, and refuse unsafe changes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from threading import Thread

from nexus_agents.protocol import keys
from nexus_agents.protocol.versions import VERSION_PREFIXES, parse_service_versions
from nexus_agents.protocol.view import KvView

from ...common.errors import HostError, LockLostError, MultipleErrors, RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...config.model.service import Published
from ...config.placement.capacity import Workload
from ...health.dns import describe_adoptions
from ...health.queries import fetch_consul_versions, fetch_services_health
from ...session.artifacts.binaries import load_pins
from ...session.consul_client.acl_drift import detect_acl_drift
from ...session.consul_client.api import live_members, member_addresses
from ...session.consul_client.application_lock import ApplicationLock
from ...session.consul_client.kv import KvStore
from ...session.consul_client.lock_holders import find_blocking_lock, wait_for_cluster_lock
from ...session.consul_client.published_services import (
    PUBLISHED_PREFIXES,
    parse_published,
    read_key_trees,
    with_running_services,
)
from ...session.context import Session
from ...session.facts.identity import hosts_losing_role, read_identities
from ...session.facts.managers import reachable_managers
from ...session.facts.model import Facts
from ...session.facts.paths import CONSUL_BINARY
from ...session.workspace.state import StateDirectory
from ...session.workspace.vault.store import Vault
from ...storage.volumes.risks import STATE_PREFIXES
from . import checks
from .compatibility import check_consul_version_change
from .dns import may_adopt, route_domains
from .model import ClusterPlan, Observation

_PREFIXES: tuple[str, ...] = tuple(
    dict.fromkeys((*PUBLISHED_PREFIXES, *VERSION_PREFIXES, *STATE_PREFIXES, keys.STANDBY_RECORDS))
)


def probe_hosts(
    session: Session, required: Collection[Host], previous: bool = False
) -> tuple[dict[str, Facts], tuple[HostError, ...]]:
    """Probe every host in the inventory.

    Args:
        required: The hosts that must be reachable and meet the requirements.
        previous: Also read each host's previous generation.

    Returns:
        The facts by host name, and the errors of the unreachable hosts.

    Raises:
        MultipleErrors: A required host is unreachable.
        InputError: A required host does not meet the requirements.
    """
    facts, errors = session.probe(previous=previous)
    required_names = {h.name for h in required}
    checks.require_reachable([f for f in errors if f.host in required_names])
    checks.check_host_requirements({name: fact for name, fact in facts.items() if name in required_names})
    return facts, tuple(errors)


def probe_when_unlocked(
    session: Session, required: Collection[Host], previous: bool = False
) -> tuple[dict[str, Facts], tuple[HostError, ...]]:
    """Probe like `probe_hosts`. If another process holds the cluster lock, report it, wait, and probe again."""
    while True:
        facts, errors = probe_hosts(session, required, previous)
        if not (blocking := find_blocking_lock(facts)):
            return facts, errors
        with suppress(HostError):  # the holder may be rebooting this host; the next probe asks the others
            wait_for_cluster_lock([session[blocking[0]]], session.report)


def observe_cluster(
    session: Session, required: Collection[Host], *, app: str | None = None, read_only: bool = False
) -> Observation:
    """Probe the hosts, and read what Consul has published.

    Args:
        required: The hosts that must be reachable and meet the requirements.
        app: Also wait for a running deploy of this application, which would outdate the plan.
        read_only: Wait for no lock, and accept that no manager is reachable if another host is.

    Raises:
        MultipleErrors: A required host, or every manager, is unreachable.
    """
    if first := next((remote for remote in session.managers if remote.token and not remote.is_disconnected), None):
        Thread(target=first.http.preconnect, daemon=True).start()  # its two round trips overlap the probe's
    while True:
        facts, errors = probe_hosts(session, required) if read_only else probe_when_unlocked(session, required)
        if errors and not (facts if read_only else reachable_managers(session.cluster, facts)):
            raise MultipleErrors(errors)
        running = session.via_running(facts)
        values = read_key_trees(running.store, (*_PREFIXES, keys.APPLICATION_LOCKS))
        if read_only or app is None or keys.APPLICATION_LOCKS.of(app) not in (values or ()):
            return Observation(facts, errors, None if values is None else _parse(values), values or KvView())
        with running.application_lock(app, "deploy"):
            continue


def fetch_published(store: KvStore) -> Published | None:
    """Return the published state with the versions that hosts need, or None if no server responds."""
    values = read_key_trees(store, _PREFIXES)
    return None if values is None else _parse(values)


@dataclass(frozen=True, slots=True)
class LockedState:
    """One consistent read of Consul, at a moment when this process held an application's lock."""

    values: KvView
    published: Published


def read_under_lock(store: KvStore, lock: ApplicationLock, prefixes: Iterable[str] = ()) -> LockedState:
    """Read the published state and further prefixes, and confirm the lock, in one request.

    Raises:
        LockLostError: Another command may have changed the application.
        HostError: No server responds.
    """
    values = store.get_prefixes(dict.fromkeys((*_PREFIXES, *prefixes, lock.fence.key)))
    if values.entry(lock.fence.key).session != lock.fence.session:
        raise LockLostError(f"the lock of application {lock.fence.key.removeprefix(keys.APPLICATION_LOCKS)}")
    return LockedState(values, _parse(values))


def _parse(values: KvView) -> Published:
    return replace(with_running_services(parse_published(values), values), versions=parse_service_versions(values))


def fetch_workload(session: Session, observed: Observation) -> Workload | None:
    """Return what runs where, or None if a deployed cluster cannot be queried."""
    if observed.published is None:
        return None if read_identities(observed.facts) else Workload()
    try:
        return fetch_services_health(session).workload
    except HostError:
        return None


def fetch_adoptions(session: Session, cluster: Cluster, changed_hosts: Sequence[str], planned: Published) -> tuple[str, ...]:
    """Describe the DNS records that a deploy takes over for domains that are already deployed, if Consul responds."""
    dns = cluster.dns
    if not (dns and may_adopt(cluster, changed_hosts)):
        return ()
    try:
        health = fetch_services_health(session)
    except HostError:
        return ()
    return tuple(describe_adoptions(health, dns, route_domains(planned.routes, dns.zones)))


def fetch_acl_drift(session: Session, facts: Mapping[str, Facts]) -> tuple[str, ...] | None:
    """Describe how Consul's policies and tokens differ from the desired ones. Returns None if no manager can be queried."""
    return detect_acl_drift(session.via_running(facts).managers, session.cluster, Vault(session.cluster.state).load())


def refuse_unlisted_members(session: Session, facts: Mapping[str, Facts], removed_host: str = "") -> None:
    """Run `checks.check_members_listed`. Skip it if no manager can list the members, because the deploy may be the fix."""
    with suppress(HostError):
        members = session.via_running(facts).query(live_members)
        for warning in checks.check_members_listed(session.cluster, members, removed_host):
            session.report(f"warning: {warning}")


def refuse_orphans_and_duplicates(session: Session, facts: Mapping[str, Facts], selected: Collection[Host]) -> None:
    """Raise RefusedError if a deploy would orphan services on a host or give two machines the same name.

    Consul is only queried if a host is new or loses the worker role.
    """
    deployed = read_identities(facts)
    workers = [host for host in hosts_losing_role("worker", session.cluster, deployed) if host in selected]
    new_hosts = [host for host in selected if host.name in facts and host.name not in deployed]
    session = session.via_running(facts)
    if workers and not session.managers:
        problem = f"{workers[0].name} would lose the worker role, but no manager can list its services and volumes"
        raise RefusedError(Refusal.NO_LEADER, problem, "restore the role in hosts.yml until a deploy has started Consul")
    if not session.managers or not (workers or new_hosts):
        return
    if workers:
        services_by_host: dict[str, list[str]] = {}
        for service in fetch_services_health(session).services:
            for name in {instance.host for instance in service.instances}:
                services_by_host.setdefault(name, []).append(service.name)
        checks.check_former_workers(workers, services_by_host)
    if new_hosts:
        with suppress(HostError):  # during the first start, the managers cannot answer queries yet
            checks.check_duplicate_names(new_hosts, facts, session.query(member_addresses))


def check_consul_upgrade(session: Session, plan: ClusterPlan) -> bool:
    """Return whether the plan starts a Consul upgrade, and if so, warn that it is irreversible.

    Consul is only queried if servers are running and a host gets a different binary.

    Raises:
        RefusedError: The plan is a downgrade or skips too many versions.
    """
    managers, builds = plan.running_managers(), list(plan.binaries.get("consul", {}).values())
    checksums = {build.sha256 for build in builds}
    files = [plan.facts[name].files.get(CONSUL_BINARY) for name in plan.host_plans]
    if not managers or all(file and file.sha256 in checksums for file in files):
        return False
    names, desired_version = [host.name for host in managers], builds[0].version_text
    running: dict[str, str] = {}
    with suppress(HostError):
        running = fetch_consul_versions(session.via(session.select(managers)))
    if not running:  # fall back to the version of the last deploy
        running = dict.fromkeys(names, StateDirectory(plan.cluster.state).versions().get("consul", desired_version))
    names += [host.name for host in plan.cluster.hosts_with_role("manager") if host.name not in plan.facts]
    if warning := check_consul_version_change(running, names, desired_version, load_pins("consul").all_versions):
        session.report(warning)
    return bool(warning)
