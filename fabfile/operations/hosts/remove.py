"""Remove a host from the cluster: drain it, take it out of Consul without losing the quorum, and clean it.

Every step is safe to repeat, so an interrupted removal can be resumed.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from functools import partial

from nexus_agents.protocol import keys
from nexus_agents.protocol.hosts import DrainPurpose

from ...common.concurrency import start_in_background
from ...common.errors import HostError, HostKeyError, RefusedError
from ...common.formatting import Reporter
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.cluster import Host
from ...config.model.postgres import find_databases
from ...config.model.service import Published
from ...config.placement.outages import predict_drain
from ...deploy.rollout import gates
from ...health.postgres.status import replicated_databases
from ...health.queries import fetch_services_health
from ...session.console.output import print_message
from ...session.consul_client.api import STATUS_LEFT, Consul, member_liveness, query_first_server
from ...session.consul_client.kv import KvStore
from ...session.consul_client.published_services import publish_hosts, read_published_hosts, read_published_services
from ...session.context import Session
from ...session.facts.identity import read_identities
from ...session.ssh.errors import command_error
from ...session.ssh.remote import Remote
from ...session.state.operations import retain_managers
from ...session.workspace.editing import read_config_text
from ...session.workspace.hosts_file import find_host_entry
from ...session.workspace.state import StateDirectory
from ...session.workspace.vault.credentials import token_names
from ...session.workspace.vault.storage import enable_cache
from ...storage.volumes.model import named_volumes
from ...storage.volumes.standby.drain import fetch_newer_backups, movable_volumes, move_volumes_off, require_volumes_moved
from ...storage.volumes.store import PlacementStore
from . import drain as hosts_drain
from .checks import REMOVAL_DRAIN_REASON, Removal, check_removal, describe_removal, replacement_drain_reason
from .clean import clean_host, undo_faults
from .drain import evacuate
from .maintenance.checks import broken_elsewhere

_AGENT_NAMES = (
    "nexus-orchestrator",
    "nexus-worker",
    "nexus-balancer",
    "nexus-router",
    "nexus-delivery",
    "nexus-alerts",
    "nexus-records",
    "nexus-backup-server",
    "nexus-backup-manager",
    "nexus-backup-scheduler",
    "nexus-metrics",
)
_LEAVE_POLL_INTERVAL = 0.1  # seconds
_LEADER_TRANSFER_TIMEOUT = 10.0  # seconds for another server to become Raft leader


def plan_removal(session: Session, host: Host, dead: bool, leave_volumes: bool, command: str = "") -> Removal:
    """Query all hosts and Consul for the state that the removal depends on. See `Removal` for the arguments.

    Raises:
        HostError: No manager is reachable.
    """
    facts, errors = session.probe()
    session.check_probed_versions(facts, leaving=host.name)
    ssh_error = next((error.short_reason for error in errors if error.host == host.name), "")
    session = session.via_running(facts)
    specs = (read_published_services(session.store) or Published()).services.values()
    databases = tuple(d for d in find_databases(specs).values() if d.layout and host.name in d.layout.hosts)
    health = fetch_services_health(session)
    moving = () if dead or ssh_error else movable_volumes(health.workload, host.name)
    elsewhere = {*(database.volume for database in databases), *moving}
    volumes = {
        placement.name: tuple(sorted(spec.name for spec in specs if placement.name in named_volumes(spec)))
        for placement in PlacementStore(session.store).all().values()
        if placement.host == host.name and placement.name not in elsewhere
    }
    drained = hosts_drain.drain_state(health, host.name)
    identity = read_identities(facts).get(host.name)
    identity_matches = (
        identity is not None
        and identity.id == StateDirectory(session.cluster.state).cluster_id
        and identity.host in ("", host.name)
    )
    key_changed = any(isinstance(error, HostKeyError) for error in errors if error.host == host.name)
    unmoved = {spec.name for spec in specs if spec.group or spec.replicas.all}
    return Removal(
        session.cluster,
        host,
        dead,
        ssh_error,
        session.query(member_liveness).get(host.name),
        gates.fetch_stable_quorum(session.managers),
        volumes,
        leave_volumes,
        tuple(s.name for s in health.services if s.name not in unmoved and any(i.host == host.name for i in s.instances)),
        key_changed or (host.name in facts and not identity_matches),
        drained.replacement_address if drained else None,
        command,
        tuple(sorted({name for spec in specs for name in named_volumes(spec, "per-host")}))
        if host.has_role("worker")
        else (),
        outage=predict_drain(health.workload, host.name),
        workload=health.workload,
        broken=broken_elsewhere(health.services, host.name),
        databases=databases,
        leaderless=frozenset(name for name, d in replicated_databases(health).items() if d.is_down_for_lack_of_members),
        newer_backups=fetch_newer_backups(session, health.workload, host.name, volumes),
    )


def show_removal(removal: Removal) -> None:
    """Print the effects of the removal."""
    host, source = removal.host, removal.cluster.source
    print_message(f"removing {host.name} ({host.ssh}: {', '.join(host.roles)}) from {removal.cluster.name}:")
    tokens = token_names(host, removal.cluster)
    for topic, effect in describe_removal(removal, find_host_entry(read_config_text(source, ""), host.name), tokens):
        print_message(f"  {topic:<9} {effect}")


def remove_from_cluster(
    session: Session, removal: Removal, allow_downtime: bool, replacement_address: str | None = None
) -> None:
    """Drain the host, remove it from Consul, and clean it. Safe to re-run if interrupted.

    Args:
        replacement_address: The address of the machine that takes over the host's name, if any.
    """
    enable_cache(session.cluster.state)  # the host may have the only current copy
    is_replaced = bool(replacement_address)
    reason = replacement_drain_reason(replacement_address) if replacement_address else REMOVAL_DRAIN_REASON
    purpose = DrainPurpose.REPLACE if is_replaced else DrainPurpose.REMOVE
    name, command = removal.host.name, removal.arguments
    others = session.select(h for h in session.cluster.hosts_with_role("manager") if h != removal.host)
    drain = partial(hosts_drain.drain_host, session, name, reason, purpose=purpose, replacement_address=replacement_address)
    drain(allow_downtime or removal.dead)
    if removal.dead:
        addresses = StateDirectory(session.cluster.state).addresses().get(name)
        with session.cluster_lock(_hosts_that_run_commands(others), f"{command} --dead"):
            remove_dead_member(name, (addresses.cluster,) if addresses else (), others, is_replaced)
        _release_state(session, removal)
        return
    move_volumes_off(session, removal.workload, name, command, allow_downtime=False)
    require_volumes_moved(KvStore(others), removal.workload, name, left_behind=removal.volumes)
    state, primary = evacuate(session, removal.host)
    if state.remaining and {service.name for service in state.remaining} <= {
        user for users in removal.volumes.values() for user in users
    }:
        drain(True)  # the remaining services are tied to volumes that the operator agreed to leave behind
        state, primary = evacuate(session, removal.host)
    if state.remaining or primary:
        remaining = "; ".join(
            [*(f"{service.name}: {service.reason}" for service in state.remaining), *([primary] if primary else [])]
        )
        hint = f"--allow-downtime stops services that cannot move; to keep the host: inv host.undrain {name}"
        raise RefusedError(Refusal.HOST_HAS_SERVICES, f"{name} is drained but not empty: {remaining}", hint)
    remote = session[name]
    with session.cluster_lock([*_hosts_that_run_commands(others), remote], command):
        # another manager may have died during the drain
        check_removal(replace(removal, quorum=gates.fetch_stable_quorum(others)))
        cluster_id = StateDirectory(session.cluster.state).cluster_id or ""
        undo_faults(remote, cluster_id)  # some faults can only be undone while the host's Consul agent runs
        leave_consul(remote, others, lambda text: print_message(f"{name}: {text}"), is_replaced)
        cleaned = clean_host(remote, cluster_id, on_step=lambda text: print_message(f"{name}: {text}"))
    _release_state(session, removal)
    for line in cleaned.leftovers:
        print_message(f"{name}: not removed: {line}")


def _release_state(session: Session, removal: Removal) -> None:
    if removal.host.has_role("manager") and (quorum := removal.quorum):
        retain_managers(session.cluster, {*quorum.healthy, *quorum.unhealthy} - {removal.host.name})


def _hosts_that_run_commands(remotes: list[Remote]) -> list[Remote]:
    """Return the hosts on which a command succeeds as root, so that the cluster lock can be taken there."""

    def runs_commands(remote: Remote) -> bool:
        try:
            return remote.run(["true"], repeat=True).code == 0
        except HostError:
            return False

    return [remote for remote in remotes if runs_commands(remote)]


def fetch_membership(session: Session, name: str) -> tuple[bool | None, DrainPurpose | None]:
    """Return whether the host is alive (None if not a member), and the purpose of its drain (None if not drained)."""
    drained = hosts_drain.drain_state(fetch_services_health(session), name)
    return session.query(member_liveness).get(name), drained.purpose if drained else None


def purge_host(session: Session, name: str) -> None:
    """Delete the host's member entry and keys from Consul."""
    if name in session.query(member_liveness):  # usually it is pruned already, and each manager would be asked in vain
        prune_member(name, session.managers)
    delete_host_keys(name, session.managers)


def leave_consul(remote: Remote, others: Sequence[Remote], report: Reporter, is_replaced: bool = False) -> None:
    """Make the host leave Consul gracefully.

    Args:
        others: The remaining managers.
        is_replaced: Whether another machine takes over the host's name.

    Raises:
        HostError: Consul cannot be stopped on the host, or the other servers still list it.
    """
    if _has_managed_consul(remote):
        _leave_gracefully(remote, others, report)
    _finish_leaving(remote.host.name, others, is_replaced)


def _has_managed_consul(remote: Remote) -> bool:
    """Return whether consul.service is managed by Nexus Ops. An earlier run may have restored the host's original unit."""
    return remote.run(["grep", "-qs", "Nexus Ops", "/etc/systemd/system/consul.service"]).code == 0


def _leave_gracefully(remote: Remote, others: Sequence[Remote], report: Reporter) -> None:
    """Stop the agents and then Consul, which they need to release the leader lock."""
    remote.run(["systemctl", "stop", *(f"{agent}.service" for agent in _AGENT_NAMES)])  # not every host has all of them
    if remote.host.has_role("manager"):
        transfer_leadership(remote, others, report)
    report("leaving Consul")
    leave = start_in_background(partial(Consul(remote).request, "PUT", "/v1/agent/leave"))
    # After it has left, Consul waits for three seconds, in which the news would reach 100,000 members. A server also uses
    # them to finish its clients' requests. The request fails if Consul is not running, or takes longer than its timeout.
    while not wait([leave], _LEAVE_POLL_INTERVAL).done:
        if not remote.host.has_role("manager") and _has_left(remote.host.name, others):
            break
    if leave.done():
        with suppress(HostError):
            leave.result()
    stopped = remote.run(["systemctl", "disable", "--no-reload", "--now", "consul.service"])  # otherwise it would rejoin
    if stopped.code != 0:
        raise command_error(remote.host, stopped)


def _has_left(name: str, others: Sequence[Remote]) -> bool:
    """Return whether a manager lists the member as having left, as opposed to leaving or failed."""
    try:
        members = query_first_server(others, lambda consul: consul.agent.members())
    except HostError:
        return False
    return any(member["Name"] == name and member["Status"] == STATUS_LEFT for member in members)


def _finish_leaving(name: str, others: Sequence[Remote], is_replaced: bool) -> None:
    """Prune the member unless its name is about to be reused, wait until it is removed, and unpublish the host.

    Consul treats a node with a recently pruned name as leaving, which delays a new server's vote by up to a minute
    (measured on 1.8.7).
    """
    if not is_replaced:
        prune_member(name, others)
    wait_until_removed(name, others)
    # The primary then clears its assignments. A new machine with its name would inherit them, and repeat a job run.
    if (published := read_published_hosts(KvStore(others))) and name in published.hosts:
        publish_hosts(
            KvStore(others), replace(published, hosts={n: host for n, host in published.hosts.items() if n != name})
        )


def transfer_leadership(remote: Remote, others: Sequence[Remote], report: Reporter) -> None:
    """Transfer Raft leadership away from the host. This needs Consul 1.14; older versions hold an election on leave."""

    def is_leader(consul: Consul) -> bool:
        servers = consul.request("GET", "/v1/operator/raft/configuration")["Servers"]
        return any(server["Leader"] and server["Node"] == remote.host.name for server in servers)

    with suppress(HostError):
        if not query_first_server(others, is_leader):
            return
        Consul(remote).request("POST", "/v1/operator/raft/transfer-leader")
        for _ in Attempts(_LEADER_TRANSFER_TIMEOUT, 0.2):
            if not query_first_server(others, is_leader):
                break
        report("Raft leadership transferred")


def remove_dead_member(name: str, addresses: Sequence[str], others: Sequence[Remote], is_replaced: bool = False) -> None:
    """Remove a permanently lost host from the Raft configuration and the gossip pool.

    Args:
        addresses: The host's last known addresses.
        others: The remaining managers.
        is_replaced: Whether another machine takes over the host's name.
    """

    _deregister(name, addresses, others)
    _finish_leaving(name, others, is_replaced)


def _deregister(name: str, addresses: Sequence[str], others: Sequence[Remote]) -> None:
    """Remove the host from the Raft configuration and the catalog. Idempotent."""

    def drop(consul: Consul) -> bool:
        for server in consul.request("GET", "/v1/operator/raft/configuration")["Servers"]:
            if server["Node"] == name or str(server["Address"]).rpartition(":")[0] in addresses:
                consul.request("DELETE", f"/v1/operator/raft/peer?id={server['ID']}")
        consul.request("PUT", "/v1/catalog/deregister", {"Node": name})
        return True

    query_first_server(others, drop)


def prune_member(name: str, others: Sequence[Remote]) -> None:
    """Remove the host from the member list, where it would otherwise stay for three days. Ignores an unknown name."""
    for remote in others:
        with suppress(HostError):
            Consul(remote).request("PUT", f"/v1/agent/force-leave/{name}?prune")
            return


def wait_until_removed(name: str, others: Sequence[Remote]) -> None:
    """Wait until the host is out of the Raft configuration and the catalog, and the remaining managers have a quorum.

    The host is also deregistered here: a server whose agent was already stopped cannot leave, and would remain a peer.
    """
    for _ in Attempts(gates.HEALTHY_TIMEOUT, 0.3):
        if not (reason := _removal_pending_reason(name, others)):
            return
        with suppress(HostError):  # a leader election is in progress
            _deregister(name, (), others)
    raise HostError(name, f"{reason} after {gates.HEALTHY_TIMEOUT:.0f} s", "inv status; then run the command again")


def _removal_pending_reason(name: str, others: Sequence[Remote]) -> str:
    """Return why the removal is not complete yet, or "" if it is."""

    def still_listed(consul: Consul) -> str:
        if any(server["Node"] == name for server in consul.request("GET", "/v1/operator/raft/configuration")["Servers"]):
            return "it is still in the Raft quorum"
        in_catalog = any(node["Node"] == name for node in consul.request("GET", "/v1/catalog/nodes"))
        return "it is still in the catalog" if in_catalog else ""

    try:
        if reason := query_first_server(others, still_listed):
            return reason
    except HostError as error:  # a leader election is in progress
        return error.first_line
    quorum = gates.fetch_stable_quorum(others)
    if quorum is None or len(quorum.healthy) < quorum.majority:
        return "the remaining managers have no majority"
    return ""


def delete_host_keys(name: str, others: Sequence[Remote]) -> None:
    """Delete the host's keys from the KV store, so that its name can be reused.

    A volume that is left behind keeps its marker, so that a new machine with this name does not start it empty.
    """
    left_behind = [placement.name for placement in PlacementStore(KvStore(others)).all().values() if placement.host == name]
    store = KvStore(others)
    for key in keys.keys_deleted_with(name):
        if key.endswith("/"):
            store.delete_prefix(key)
        else:
            store.delete(key)
    for volume in left_behind:
        store.put(keys.VOLUME_MARKERS.of(name, volume), True)
    store.delete_prefix(f"{keys.HOST_REQUESTS}{name}/")  # last, because the drain marks the removal as unfinished
