"""Control the lab cluster: run commands, switch power, and wait for a steady state between runs.

The pure functions at the end check service processes and the history of the primaries.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from fabfile.common.errors import HostError, NexusError, RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.health.history import ELECTED, PrimaryAction, from_first_election, parse_actions
from fabfile.health.model import evaluate_health
from fabfile.health.primary import fetch_events
from fabfile.health.queries import fetch_consul_status
from fabfile.lab import demo_services, engine
from fabfile.lab.compose import NODES, SPARE
from fabfile.lab.nodes import STATE_DIRECTORY
from fabfile.lab.power import LabPowerSwitch
from fabfile.session.consul_client.api import Consul, ConsulApiError
from fabfile.session.context import Session
from fabfile.session.ssh.fleet import for_each_host
from fabfile.session.ssh.remote import Remote
from tests.bench.harness.targets import lab_targets
from tests.bench.harness.tools import WORK
from tests.bench.lab.watcher import ClusterWatcher
from tests.support.primary_history import check_history

SERVICE, PORT = "hello", 8080  # from the shipped services.yml
Pids = Mapping[str, Mapping[str, str]]  # host -> service unit -> main PID
_PIDS = """systemctl list-units --plain --no-legend 'nexus-svc-*.service' | while read -r unit _; do
  pid=$(systemctl show -P MainPID "$unit"); [ "$pid" = 0 ] || printf '%s %s\\n' "$unit" "$pid"
done"""
_ATTEMPTS = 5


def require_spare(cluster: Cluster) -> None:
    """Raise RefusedError if the spare node is already part of the cluster."""
    [spare] = [node for node in NODES if node.name == SPARE]
    if taken := next((h.name for h in cluster.hosts if h.ssh == spare.ssh), ""):
        raise RefusedError(
            Refusal.ALREADY_MEMBER, f"the lab's spare node is {taken} of {cluster.name}", f"inv host.remove {taken}"
        )


def require_lab(cluster: Cluster) -> None:
    """Raise RefusedError unless every host matches a lab node by name and address, and at least three are managers."""
    lab_targets(cluster, WORK)
    nodes = {node.name: node.ssh for node in NODES}
    foreign = [h.name for h in cluster.hosts if nodes.get(h.name) != h.ssh]
    if foreign or len(cluster.hosts_with_role("manager")) < 3:
        problem = f"{', '.join(foreign)}: not in the lab" if foreign else "there are fewer than three managers"
        raise RefusedError(
            Refusal.NOT_A_LAB, f"{problem}; this benchmark needs the complete lab", "use the shipped hosts.yml"
        )


class LabCluster:
    """Connections to the lab cluster. Call `close` when done. Not thread-safe."""

    def __init__(self, cluster: Cluster) -> None:
        docker = engine.find_engine(STATE_DIRECTORY)
        if docker is None:
            raise NexusError("the lab is not running", "start it: inv lab.up; then inv deploy --hosts all")
        self.cluster, self._power = cluster, LabPowerSwitch(docker)
        self.session = Session(cluster)
        self._booted: set[str] = set(demo_services.WORKERS)  # hosts on which Docker may not be running yet

    def close(self) -> None:
        for remote in self.session:
            remote.close()

    @property
    def managers(self) -> list[str]:
        return [h.name for h in self.cluster.hosts_with_role("manager")]

    def watcher(self, *excluded: str) -> ClusterWatcher:
        """Return a watcher on the first manager that is not excluded."""
        return ClusterWatcher(self.session[next(name for name in self.managers if name not in excluded)])

    def run(self, host: str, script: str) -> str:
        """Run a shell script as root and return its stdout. Raises HostError if it fails."""
        result = self.session[host].run(["sh", "-c", f"PATH=$PATH:/usr/sbin:/sbin\n{script}"])  # nft is in /usr/sbin
        if result.code != 0:
            raise HostError(host, f"{script.splitlines()[0]}: {result.stderr.strip() or f'exit code {result.code}'}")
        return result.stdout.decode()

    def undo(self, host: str, script: str) -> None:
        """Run a script that reverts a fault, retrying on new connections. Raises HostError if every attempt fails."""
        for retries_left in reversed(range(_ATTEMPTS)):
            try:
                self.run(host, script)
                return
            except HostError:
                self.session[host].reset()
                if not retries_left:
                    raise
                time.sleep(1)

    def run_on_all(self, hosts: Sequence[str], script: str, undo: bool = False) -> None:
        """Run a script on several hosts in parallel. Raises the first HostError."""
        remotes = [self.session[name] for name in hosts]
        action = self.undo if undo else self.run
        _, errors = for_each_host(remotes, lambda r: action(r.host.name, script))
        if errors:
            raise errors[0]

    def power_off(self, host: str) -> None:
        self._power.power_off(host)

    def power_on(self, host: str) -> None:
        """Start a host without waiting for it to boot. Idempotent."""
        self.session[host].reset()
        self._power.start(host)
        self._booted.add(host)

    def pids(self) -> Pids:
        """Return the PIDs of the services on all workers, from systemd. Raises HostError if a worker is unreachable."""
        pids, errors = for_each_host(self.session.select(self.cluster.hosts_with_role("worker")), _pids)
        if errors:
            raise errors[0]
        return pids

    def check_services(self) -> None:
        """Raise NexusError unless the service that the faults target is deployed."""
        names = {s.name for s in self.watcher().services_health().services}
        if SERVICE not in names:
            raise NexusError(f"{SERVICE} is not deployed", "deploy the shipped services.yml: inv deploy")

    def primary_actions(self) -> tuple[PrimaryAction, ...]:
        """Return the recorded actions of the primaries, oldest first."""
        return parse_actions(fetch_events(self.session, forever=False))

    def wait_until_steady(self, seconds: float) -> None:
        """Wait until `inv status` and autopilot are healthy and all services are ready. Raises NexusError on timeout."""
        deadline = time.monotonic() + seconds
        while problem := self._first_problem():
            if time.monotonic() > deadline:
                message = f"the cluster is not steady after {seconds:.0f} s: {problem}"
                raise NexusError(message, "inv status; inv deploy")
            time.sleep(0.5)

    def _first_problem(self) -> str:
        """Return why the cluster is not steady, or an empty string if it is."""
        for host in sorted(self._booted):
            if host in demo_services.WORKERS:
                try:
                    demo_services.ensure_demo_image([host])
                except NexusError as error:
                    return f"{host}: {error.message}"
            self._booted.discard(host)
        facts, errors = self.session.probe()
        for failure in errors:
            self.session[failure.host].reset()  # reconnect next time: the connection may have died with its host
        status = fetch_consul_status(self.session.managers)
        health = evaluate_health(self.cluster, facts, errors, status)
        unsettled = [f"{s.name} is not ready" for s in status.services_health.services if not s.is_converged]
        return next(iter([*health.problems, *unsettled]), "") or self._autopilot_problem()

    def _autopilot_problem(self) -> str:
        try:
            Consul(self.session[self.managers[0]]).request("GET", "/v1/operator/autopilot/health")
        except ConsulApiError:  # 429 if unhealthy
            return "a Consul server has not caught up yet"
        except HostError as error:
            return error.message
        return ""


def _pids(remote: Remote) -> Mapping[str, str]:
    result = remote.run(["sh", "-c", _PIDS])
    if result.code != 0:
        raise HostError(remote.host.name, f"listing services failed: {result.stderr.strip()}")
    return dict(line.split() for line in result.stdout.decode().splitlines())


def process_changes(before: Pids, after: Pids) -> list[str]:
    """Return one message per service whose process has exited or was replaced."""
    return [
        f"{unit} on {host} did not keep running: process {pid}, then {after.get(host, {}).get(unit, 'none')}"
        for host, units in before.items()
        for unit, pid in units.items()
        if after.get(host, {}).get(unit) != pid
    ]


def duplicates(pids: Pids, desired: Mapping[str, int | None]) -> list[str]:
    """Return one message per service with more instances than desired. A count of None means one on every host."""
    errors = []
    for name, count in desired.items():
        hosts = [host for host, units in pids.items() for unit in units if unit.startswith(f"nexus-svc-{name}.")]
        if count is not None and len(hosts) > count:
            errors.append(f"{name} runs on {', '.join(hosts)}, but the desired count is {count}")
    return errors


def last_election(actions: Sequence[PrimaryAction]) -> int:
    """Return the Raft index of the last election, or 0 before the first one."""
    return max((action.order for action in actions if action.kind == ELECTED), default=0)


def history_violations(actions: Sequence[PrimaryAction], since: int) -> list[str]:
    """Return the fencing violations among the actions from Raft index `since` onwards."""
    return [
        f"history: {problem}" for problem in check_history(from_first_election([a for a in actions if a.order >= since]))
    ]
