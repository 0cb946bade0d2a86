"""Restart a systemd unit on one host at a time, waiting until it is healthy before moving on.

Managed units get the same safeguards as in a deploy: the cluster lock is held, and a Consul server or its mesh restarts
only while the other servers have a quorum.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import LinkState, LocalSocket

from ....common.errors import ApplyError, HostError
from ....config.model.cluster import Host
from ....deploy.rollout import gates
from ....health.primary import find_primary
from ....session.consul_client.api import Consul
from ....session.consul_client.quorum import Quorum
from ....session.context import Session
from ....session.facts.model import UnitFact
from ....session.facts.paths import MESH_UNIT
from ....session.network.links import measure_links
from ....session.network.sampling import sample_links
from ....session.ssh.fleet import for_each_host
from ....session.ssh.host_call import CallFailedError, call
from ....session.ssh.queries import UNIT_START_TIMEOUT, find_unit, query_unit
from ....session.ssh.remote import Remote
from ....session.workspace.state import StateDirectory
from .checks import (
    CADDY_UNIT,
    CONSUL_UNIT,
    FIREWALL_UNIT,
    ORCHESTRATOR_UNIT,
    check_restart_quorum,
    is_managed_unit,
    refuse_instance_unit,
    refuse_multiple_engine_restarts,
    restart_order,
)

_STARTUP_DELAY = 1.0  # seconds; long enough for a program that fails at startup to exit
_UNMANAGED_UNIT_TIMEOUT = 15.0  # seconds
_LINK_TIMEOUT = 3.0  # seconds for each test of the links
_QUORUM_UNITS = (CONSUL_UNIT, MESH_UNIT)  # a server cannot vote while either one restarts


@dataclass(frozen=True, slots=True)
class RestartPlan:
    """A planned restart of one unit.

    Attributes:
        unit: The full unit name.
        hosts: The unit's state on each host, in restart order.
        last: The Raft leader or the primary, if it is among the hosts.
        managers: The reachable managers.
        quorum: None if there is no leader or the unit does not affect the quorum.
        mesh_addresses: For the mesh unit, the mesh address of each host in the cluster.
    """

    unit: str
    hosts: Mapping[str, UnitFact]
    last: str | None
    managers: tuple[Remote, ...]
    quorum: Quorum | None
    mesh_addresses: Mapping[str, str] = field(default_factory=dict)


def plan_restart(session: Session, hosts: Collection[Host], unit: str) -> RestartPlan:
    """Plan the restart of a unit on the hosts. `session` must also include the managers.

    Raises:
        InputError: None of the hosts has the unit.
        RefusedError: The restart is unsafe.
    """
    full_name, states = find_unit(session.select(hosts), unit)
    refuse_instance_unit(full_name)
    refuse_multiple_engine_restarts(full_name, [h for h in hosts if h.name in states])
    if not is_managed_unit(full_name):
        return RestartPlan(full_name, states, None, (), None)
    opened, _ = for_each_host(session.managers, lambda remote: remote.open())
    reachable = session.via(remote for remote in session.managers if remote.host.name in opened)
    quorum = gates.fetch_stable_quorum(reachable.managers) if full_name in _QUORUM_UNITS else None
    last = _host_to_restart_last(reachable, full_name)
    order = [host.name for host in restart_order([h for h in hosts if h.name in states], last)]
    for name in order:
        check_restart_quorum(quorum, name, full_name)
    saved = StateDirectory(session.cluster.state).addresses() if full_name == MESH_UNIT else {}
    addresses = {h.name: saved[h.name].mesh for h in session.cluster.hosts if h.name in saved and saved[h.name].mesh}
    ordered = {name: states[name] for name in order}
    return RestartPlan(full_name, ordered, last if last in order else None, tuple(reachable.managers), quorum, addresses)


def _host_to_restart_last(session: Session, unit: str) -> str | None:
    if unit == ORCHESTRATOR_UNIT:
        return find_primary(session.managers)
    if unit not in _QUORUM_UNITS:
        return None
    addresses = StateDirectory(session.cluster.state).addresses()
    return gates.find_leader(
        session.cluster, lambda h: (addresses[h.name].cluster,) if h.name in addresses else (), session.managers
    )


def run_restart(session: Session, plan: RestartPlan, command: str, on_healthy: Callable[[str, float], None]) -> None:
    """Restart the unit on each host of the plan in turn.

    Args:
        command: Shown to other operators who are blocked by the cluster lock.
        on_healthy: Called with the host's name and the elapsed seconds when its unit is healthy again.

    Raises:
        ApplyError: The unit is unhealthy on a host. The error includes the end of its log; later hosts are not touched.
    """
    remotes = [session[name] for name in plan.hosts]
    to_lock = [*plan.managers, *(remote for remote in remotes if remote not in plan.managers)]
    with session.cluster_lock(to_lock, command) if is_managed_unit(plan.unit) else nullcontext():
        for remote in remotes:
            started_at = time.monotonic()
            restart_on_host(session, remote, plan)
            on_healthy(remote.host.name, time.monotonic() - started_at)
    if plan.unit == CONSUL_UNIT and plan.quorum is None and not gates.has_leader(plan.managers):
        raise HostError("cluster", "it has no Raft leader yet", "inv status")


def restart_on_host(session: Session, remote: Remote, plan: RestartPlan) -> None:
    """Restart the unit on one host and wait until it is healthy, or raise ApplyError. The caller holds the cluster lock."""
    _HostRestart(session, plan, remote).restart()


class _HostRestart:
    def __init__(self, session: Session, plan: RestartPlan, remote: Remote) -> None:
        self._session, self._addresses = session, plan.mesh_addresses
        self._unit, self._managers, self._remote = plan.unit, plan.managers, remote
        self._failed = plan.hosts[remote.host.name].active == "failed"
        self._had_leader = plan.quorum is not None
        self._hint = f"inv host.logs {remote.host.name} --unit {plan.unit}"

    def restart(self) -> None:
        quorum = gates.fetch_stable_quorum(self._managers) if self._unit in _QUORUM_UNITS else None
        check_restart_quorum(quorum, self._remote.host.name, self._unit)  # the quorum may have changed since planning
        had_routes = self._unit == CADDY_UNIT and caddy_has_routes(self._remote)
        peers = self._connected_peers(self._peers_to_test())
        self._run()
        time.sleep(_STARTUP_DELAY)
        timeout = gates.HEALTHY_TIMEOUT if is_managed_unit(self._unit) else _UNMANAGED_UNIT_TIMEOUT
        gates.wait_for_unit(
            lambda: self._not_ready_reason(had_routes) or self._lost_links_reason(peers),
            self._remote.host.name,
            self._unit,
            self._remote,
            timeout,
            self._hint,
        )
        if quorum:
            self._wait_for_members(quorum)

    def _run(self) -> None:
        # A reload replaces the firewall rules atomically. A stop and start would leave the host open in between.
        verb = "reload-or-restart" if self._unit == FIREWALL_UNIT else "restart"
        if self._failed:  # it may have hit its start limit
            self._remote.run(["systemctl", "reset-failed", "--", self._unit])
        result = self._remote.run(["systemctl", verb, "--", self._unit], timeout=UNIT_START_TIMEOUT)
        if result.code:
            reason = (result.stderr.strip().splitlines() or [f"exit code {result.code}"])[0]
            log = gates.fetch_unit_log(self._remote, self._unit)
            raise ApplyError(self._remote.host.name, f"restarting {self._unit} failed: {reason}", self._hint, log)
        if self._unit == FIREWALL_UNIT:
            self._remote.reset()  # force a new connection, to verify that the rules admit it

    def _not_ready_reason(self, had_routes: bool) -> str:
        """Return why the unit is not healthy yet, or "" if it is."""
        _, status = query_unit(self._remote, self._unit)
        if status.state not in ("active", "inactive"):  # a oneshot unit is inactive after it has run
            return f"it is {status.state} ({status.sub})"
        if self._unit == CONSUL_UNIT and self._had_leader and not Consul(self._remote).status.leader():
            return "it has no Raft leader"
        if self._unit == ORCHESTRATOR_UNIT and not find_primary(self._managers):
            return "no manager is primary"
        return "Caddy has no routes yet" if had_routes and not caddy_has_routes(self._remote) else ""

    def _peers_to_test(self) -> frozenset[str]:
        managers = [remote.host.name for remote in self._managers]
        return sample_links(list(self._addresses), managers).get(self._remote.host.name, frozenset())

    def _connected_peers(self, peers: frozenset[str]) -> frozenset[str]:
        if not peers:
            return peers
        links, _ = measure_links(self._session, {self._remote.host.name: peers}, self._addresses, _LINK_TIMEOUT)
        return frozenset(link.target for link in links if link.state is LinkState.UP)

    def _lost_links_reason(self, peers: frozenset[str]) -> str:
        """Describe the links that worked before the restart and are not back. The unit is active before its handshakes."""
        lost = sorted(peers - self._connected_peers(peers))
        return f"it has no connection with {', '.join(lost)}" if lost else ""

    def _wait_for_members(self, quorum: Quorum) -> None:
        host = self._remote.host
        if host.has_role("manager"):
            gates.wait_for_quorum(self._remote, quorum.healthy | {host.name})
        gates.wait_for_members(self._remote, [self._remote], [r for r in self._managers if r is not self._remote])


def caddy_has_routes(remote: Remote) -> bool:
    """Return whether Caddy on the host has the routes from the balancer agent."""
    try:
        return call(remote, calls.CHECK_CADDY_ROUTES, LocalSocket("/run/caddy/admin.sock"))
    except CallFailedError:
        return False
