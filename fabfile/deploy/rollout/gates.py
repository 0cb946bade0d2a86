"""Wait after each wave until its hosts and the Raft quorum are healthy."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from ...common.errors import ApplyError, HostError, MultipleErrors, NexusError, parsing_host_data
from ...common.polling import Attempts
from ...config.model.cluster import Cluster, Host
from ...session.consul_client.acl_policies import clients_without_acls
from ...session.consul_client.api import Consul, ConsulApiError, member_liveness
from ...session.consul_client.quorum import Quorum, parse_quorum
from ...session.context import Session
from ...session.facts.paths import DNS_UNIT, ROUTER_UNIT
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from ..delivery.progress import ProgressListener
from ..plan.diff import UnitAction
from ..plan.model import ClusterPlan
from ..plan.waves import Wave

HEALTHY_TIMEOUT = 60.0  # seconds; an election takes 3 and a client joins in 1 (measured)
# Consul reserves the name of a dead member for 30 s (DeadNodeReclaimTime). A server that reuses it becomes a voter another
# 10 to 20 s later (measured on 1.8.7).
REJOIN_TIMEOUT = 120.0
NEW_LEADER_TIMEOUT = 10.0  # seconds for a new leader to check the servers' health, which it does every 2 s
_CATCH_UP_TIMEOUT = 6.0  # seconds: three of those health checks
_ACL_PROPAGATION_TIMEOUT = 2.0  # seconds for agents to detect the ACLs without a restart, which takes about 1 s
_POLL_INTERVAL = 0.15
# systemd reports dnsmasq as active before it has read its configuration and bound its port.
_DNS_LISTENS = f'systemctl is-active --quiet {DNS_UNIT} && ss -Hlun "sport = :8304" | grep -q .'


def wait_for_unit(
    find_problem: Callable[[], str], host: str, unit: str, remote: Remote, timeout: float = HEALTHY_TIMEOUT, hint: str = ""
) -> None:
    """Poll until a unit is healthy.

    Args:
        find_problem: Describes the current problem, or returns "" once the unit is healthy.
        timeout: Seconds to wait without a new result from `find_problem`.
        hint: The hint of the error. The default suits a deploy.

    Raises:
        ApplyError: The wait timed out. The error includes the unit's last log lines.
    """
    attempts = Attempts(timeout, _POLL_INTERVAL)
    for _ in attempts:
        try:
            with parsing_host_data(host, "Consul's answer"):
                problem = find_problem()
        except HostError as error:
            problem = error.first_line
        if not problem:
            return
        attempts.observe(problem)
    raise ApplyError(
        host,
        f"{unit} is still unhealthy after {timeout:.0f} s: {problem}",
        hint or f"fix the cause and deploy again, or roll back: inv host.rollback --hosts {host}",
        fetch_unit_log(remote, unit),
    )


def fetch_unit_log(remote: Remote, unit: str, lines: int = 15) -> str:
    """Return the last lines of a unit's journal, or "" if they cannot be read."""
    try:
        argv = ["journalctl", "--no-pager", "-q", "-o", "cat", "-n", str(lines), "-u", unit]
        result = remote.run(argv, timeout=10, repeat=True)
    except NexusError:
        return ""
    return result.stdout.decode("utf-8", "replace").strip()


def wait_for_first_start(remote: Remote, voters: int) -> None:
    """Wait until the server reports a leader and at least `voters` Raft peers."""
    consul = Consul(remote)

    def find_problem() -> str:
        if not consul.status.leader():
            return "the cluster has no leader"
        peers = consul.status.peers()
        return f"{len(peers)} of {voters} servers are in the Raft quorum" if len(peers) < voters else ""

    wait_for_unit(find_problem, remote.host.name, "consul.service", remote)


def wait_for_dns(remote: Remote) -> None:
    """Wait until the host's DNS server listens. The router needs no gate: its start ends when its rules are loaded."""

    def find_problem() -> str:
        return "it does not listen" if remote.run(["sh", "-c", _DNS_LISTENS], repeat=True).code else ""

    wait_for_unit(find_problem, remote.host.name, DNS_UNIT, remote)


def wait_for_quorum(remote: Remote, names: Collection[str], timeout: float = HEALTHY_TIMEOUT) -> None:
    """Wait until the server reports a leader and the named servers are healthy voters. Other servers may be unhealthy."""
    consul = Consul(remote)

    def find_problem() -> str:
        if not consul.status.leader():
            return "the cluster has no leader"
        quorum = _query_quorum(consul)
        return quorum.describe_unhealthy(names) if quorum else ""

    wait_for_unit(find_problem, remote.host.name, "consul.service", remote, timeout)


def has_leader(managers: Collection[Remote], timeout: float | None = None) -> bool:
    """Return whether any server reports a Raft leader within `timeout` seconds. The default allows for an election."""
    for _ in Attempts(NEW_LEADER_TIMEOUT if timeout is None else timeout, _POLL_INTERVAL):
        for remote in managers:
            with suppress(HostError):
                if Consul(remote).status.leader():
                    return True
    return False


def has_never_started(managers: Iterable[Remote]) -> bool:
    """Return whether all reachable servers have no Raft peers at all, which means that they are waiting to bootstrap."""
    peers = []
    for remote in managers:
        with suppress(HostError), parsing_host_data(remote.host.name, "Consul's list of servers"):
            peers.append(len(Consul(remote).status.peers()))
    return bool(peers) and not any(peers)


def fetch_quorum(managers: Iterable[Remote]) -> Quorum | None:
    """Return the Raft quorum from the first server that reports it, or None if none does (for example, without a leader)."""
    attempts = Attempts(NEW_LEADER_TIMEOUT, _POLL_INTERVAL)
    for remote in managers:
        with suppress(HostError):
            for _ in attempts:
                if not Consul(remote).status.leader():
                    break
                with suppress(_QuorumNotReadyError):
                    return _query_quorum(Consul(remote))
    return None


def fetch_stable_quorum(managers: Iterable[Remote]) -> Quorum | None:
    """Like `fetch_quorum`, but wait for an election in progress to finish.

    A caller that mistook an election for a leaderless cluster would restart the servers that are holding it. Do not use this
    on a first deploy, which stays without a leader for longer.

    A lagging server also gets a few seconds to catch up, because the leader may have last checked it during a restart.
    """
    managers = list(managers)
    if not (managers and has_leader(managers)):
        return None
    quorum = fetch_quorum(managers)
    if quorum and quorum.is_catching_up:
        for _ in Attempts(_CATCH_UP_TIMEOUT, _POLL_INTERVAL):
            quorum = fetch_quorum(managers) or quorum  # None would mean that there is no quorum to protect
            if not quorum.is_catching_up:
                break
    return quorum


class _QuorumNotReadyError(HostError):
    """A new Raft leader has not checked the servers' health yet."""


def _query_quorum(consul: Consul) -> Quorum | None:
    """Query autopilot. Returns None if ACLs deny it, as before the bootstrap. Raises HostError for a malformed response."""
    path = "/v1/operator/autopilot/health"
    try:
        response = consul.request("GET", path)
    except ConsulApiError as error:
        if error.code == 403:
            return None
        if error.code != 429:  # autopilot's status code for an unhealthy server
            raise
        response = error.body
    with parsing_host_data(consul.host, f"Consul's response to {path}"):
        if isinstance(response, str):  # Consul's rate limiter also returns 429, with a body that is not JSON
            response = json.loads(response)
        if response["Servers"] is None:
            raise _QuorumNotReadyError(consul.host, "the Raft leader has not checked the servers yet", "inv status")
        return parse_quorum(response)


def wait_for_members(server: Remote, joined: Collection[Remote], others: Collection[Remote] = ()) -> None:
    """Wait until each host in `joined` is alive in the gossip pool.

    `others` are queried first, and `server` only if none of them responds. A server that has just enabled ACLs rejects all
    tokens, even the anonymous one, until the Raft leader has enabled them too.
    """

    def is_alive(name: str) -> bool:
        for remote in others:
            with suppress(HostError):
                return member_liveness(Consul(remote)).get(name, False)
        return member_liveness(Consul(server)).get(name, False)

    for remote in joined:
        name = remote.host.name
        wait_for_unit(
            lambda n=name: "" if is_alive(n) else f"{server.host.name} does not list it as alive",  # type: ignore[misc]
            name,
            "consul.service",
            remote,
        )


def find_leader(cluster: Cluster, addresses_of: Callable[[Host], Collection[str]], managers: Iterable[Remote]) -> str | None:
    """Return the Raft leader's host name according to the first server that reports one, or None."""
    for remote in managers:
        try:
            address = str(Consul(remote).status.leader()).rpartition(":")[0]
        except HostError:
            continue
        if not address:  # this server may be partitioned from the others, which may still have a leader
            continue
        return next((h.name for h in cluster.hosts if address in addresses_of(h)), None)
    return None


class WaveGates:
    """The health gates of a rollout. After each wave, the servers that were healthy or were changed must be healthy.

    The quorum is queried before the first wave even if no manager changes, because the gates rely on healthy servers.

    Args:
        acls_after_wave: Called with a wave's hosts, to sync Consul's ACLs as soon as the servers can accept them.
    """

    def __init__(
        self,
        session: Session,
        plan: ClusterPlan,
        acls_after_wave: Callable[[Collection[str]], None],
        progress: ProgressListener,
    ) -> None:
        self._session, self._plan, self._progress = session, plan, progress
        quorum: Quorum | None = None  # stays None if no manager is running or there is no leader
        if any(not host_plan.is_empty for host_plan in plan.host_plans.values()):
            quorum = fetch_quorum(session.select(plan.running_managers()))
        self._quorum = quorum
        self._acls_after_wave = acls_after_wave
        self._running = {h.name for h in plan.running_managers()}  # managers that are expected to be running
        self._running_before = frozenset(self._running)
        self._first_start = not self._running
        self._deferred: list[str] = []  # managers that were deployed before a leader could be elected
        unhealthy = dict(quorum.unhealthy) if quorum else {}
        # Autopilot reports a server as healthy for a few seconds after it dies.
        stopped = {h.name for h in plan.stopped_managers()} - {*plan.changed_hosts}
        unhealthy |= dict.fromkeys(stopped, "is not running")
        # Servers that must be healthy after each wave.
        self._healthy = set(quorum.healthy if quorum else ()) - unhealthy.keys()
        if not self._first_start:
            for name, problem in sorted(unhealthy.items()):
                progress.notice(name, f"its Consul {problem}; already unhealthy before the deploy, so not waiting for it")

    def before(self, wave: Wave) -> None:
        """Warn if restarting a manager in this wave briefly leaves the cluster without a leader."""
        quorum = self._quorum
        if quorum is None or len(quorum.healthy) + len(quorum.unhealthy) < 2:  # obvious with a single manager
            return
        reason = (
            f"{', '.join(sorted(quorum.unhealthy))} is unhealthy"
            if quorum.unhealthy
            else f"{len(quorum.healthy)} managers are too few"
        )
        for name in wave.hosts:
            if self._plan.host_plans[name].restarts("consul.service") and not quorum.survives_without(name):
                self._progress.notice(
                    name, f"Consul has no leader while this host restarts: {reason}; services keep running"
                )

    def after(self, wave: Wave) -> None:
        """Wait until the wave's hosts are healthy. Raises ApplyError on timeout."""
        for name in wave.hosts:
            started = {unit.name for unit in self._plan.host_plans[name].units if unit.action is not UnitAction.STOP}
            if started & {ROUTER_UNIT, DNS_UNIT}:
                wait_for_dns(self._session[name])
        managers = [n for n in wave.hosts if self._plan.cluster.host(n).has_role("manager")]
        self._running |= set(managers)
        if blocker := self._bootstrap_blocker():
            self._progress.notice(wave.hosts[-1], blocker)
            self._deferred += managers
            return
        changed = [self._session[n] for n in managers]
        self._wait_for_servers(changed)
        if self._quorum:
            unhealthy = {name: problem for name, problem in self._quorum.unhealthy.items() if name not in managers}
            self._quorum = Quorum(self._quorum.healthy | {*managers}, unhealthy)
        if changed:
            self._acls_after_wave([*self._deferred, *wave.hosts])
            if self._first_start:
                _restart_clients_without_acls(self._session, changed[0], self._progress)
        server = (
            changed[0]
            if changed
            else self._session[next(h.name for h in self._plan.cluster.hosts if h.name in self._running)]
        )
        # Prefer healthy servers: an unhealthy one may be partitioned and see no live members.
        others = [
            self._session[n] for n in sorted(self._running, key=lambda n: (n not in self._healthy, n)) if n not in wave.hosts
        ]
        wait_for_members(server, [self._session[n] for n in wave.hosts], others)

    def _bootstrap_blocker(self) -> str:
        """Explain why the running managers cannot elect a leader yet, or return "" if they can."""
        up, voters = len(self._running), len(self._plan.cluster.hosts_with_role("manager"))
        if self._quorum is not None or up == voters:
            return ""
        if up <= voters // 2:
            return f"{up} of {voters} managers: the cluster starts when a majority is deployed"
        if has_never_started(self._session[n] for n in sorted(self._running)):
            return f"{up} of {voters} managers: the cluster starts for the first time when all are deployed"
        return ""

    def _wait_for_servers(self, managers: list[Remote]) -> None:
        self._healthy |= {remote.host.name for remote in managers}
        for remote in managers:
            name = remote.host.name
            if self._first_start:
                wait_for_first_start(remote, len(self._running))
                continue
            # A new manager may reuse the name of one that was just removed.
            wait_for_quorum(remote, self._healthy, HEALTHY_TIMEOUT if name in self._running_before else REJOIN_TIMEOUT)


def _restart_clients_without_acls(session: Session, server: Remote, progress: ProgressListener) -> None:
    """On a first start, restart the Consul clients that would otherwise take up to 30 s to detect the ACLs."""
    consul = Consul(server)
    with parsing_host_data(server.host.name, "Consul's list of members"):
        for _ in Attempts(_ACL_PROPAGATION_TIMEOUT, 0.2):
            if not (late := clients_without_acls(consul.agent.members()) & session.remotes.keys()):
                break
    for name in sorted(late):
        progress.step(name, "restart consul.service: to enable ACLs without delay")
    restart = ["systemctl", "restart", "consul.service"]
    _, errors = for_each_host([session[name] for name in sorted(late)], lambda r: r.run(restart))
    if errors:
        raise MultipleErrors(errors)
