"""Poll the cluster's health during a drill.

A thread observes the cluster four times per second. It queries managers outside the target first, so that a manager
affected by the fault does not delay the observations.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ...common.errors import HostError, parsing_host_data
from ...config.model.cluster import Cluster
from ...health.services import ServicesHealth
from ...health.services_parser import KV_PREFIXES, parse_services_health
from ...session.consul_client.api import Consul, member_liveness
from ...session.consul_client.kv import KvStore
from ...session.ssh.remote import Remote

PROBE_INTERVAL = 0.25  # seconds


@dataclass(frozen=True, slots=True)
class Observation:
    """The result of one probe.

    Attributes:
        requested_at: time.monotonic() before the first request.
        received_at: time.monotonic() after the last response.
        complete: Whether the services and the primary are known, which requires a Raft leader.
        members: Whether each node is alive. Empty if no manager responded.
        watch_output: The output of the watch command on each host.
        incomplete_reason: Why `complete` is false.
    """

    requested_at: float
    received_at: float
    complete: bool = False
    members: Mapping[str, bool] = field(default_factory=dict)
    services_health: ServicesHealth = field(default_factory=ServicesHealth)
    watch_output: Mapping[str, str] = field(default_factory=dict)
    incomplete_reason: str = ""


def steady_state_problems(observation: Observation, cluster: Cluster, exempt: Iterable[str] = ()) -> tuple[str, ...]:
    """Return one clause per deviation from the steady state. Hosts in `exempt` may be down."""
    return (*unhealthy_hosts(observation, cluster, exempt), *unsettled_services(observation.services_health))


def unhealthy_hosts(observation: Observation, cluster: Cluster, exempt: Iterable[str] = ()) -> tuple[str, ...]:
    """Return one clause per host that is down, and one if there is no primary. An incomplete probe gives one clause."""
    if not observation.complete:
        reason = f" ({observation.incomplete_reason})" if observation.incomplete_reason else ""
        return (f"no manager is reachable{reason}",)
    exempt_names = set(exempt)
    required = [h.name for h in cluster.hosts if h.name not in exempt_names]
    problems = [f"{name} is not alive" for name in required if not observation.members.get(name, False)]
    if observation.services_health.primary is None:
        problems.append("there is no primary")
    return tuple(problems)


def unsettled_services(services_health: ServicesHealth) -> tuple[str, ...]:
    """Return one clause per service that has not converged."""
    unsettled = [s for s in services_health.services if not s.is_converged]
    return tuple(f"{s.name} has {s.passing} of {'all' if s.desired is None else s.desired} passing" for s in unsettled)


class Prober(threading.Thread):
    """A thread that probes the cluster and calls `on_observation`. Each probe runs `watch_command` on `watched_hosts`."""

    def __init__(
        self,
        managers: Iterable[Remote],
        on_observation: Callable[[Observation], None],
        watch_command: Sequence[str],
        watched_hosts: Iterable[Remote],
    ) -> None:
        super().__init__(name="prober", daemon=True)
        self._managers, self._on_observation = list(managers), on_observation
        self._watch_command, self._watched_hosts = list(watch_command), list(watched_hosts)
        self._stopping = threading.Event()
        self.error = ""  # set if the thread crashed, so that the drill knows that its measurements end early

    def run(self) -> None:
        try:
            while not self._stopping.is_set():
                observation = self._probe(time.monotonic())
                self._on_observation(observation)
                self._stopping.wait(max(0.05, PROBE_INTERVAL - (time.monotonic() - observation.requested_at)))
        except Exception as error:  # catch everything: the drill still has a fault to undo
            self.error = f"probing failed: {type(error).__name__}: {error}"

    def stop(self) -> None:
        self._stopping.set()
        self.join(30)

    def _probe(self, requested_at: float) -> Observation:
        """Return the observation from the first server that responds to all queries."""
        watch_output, alive, reason = self._run_watch_command(), dict[str, bool](), ""
        for remote in self._managers:
            consul = Consul(remote)
            try:
                alive = alive or member_liveness(consul)
                with parsing_host_data(remote.host.name, "Consul's state"):
                    return self._full_observation(consul, requested_at, watch_output)
            except HostError as error:
                reason = reason or " ".join(str(error).split())[:120]
        return Observation(requested_at, time.monotonic(), False, alive, watch_output=watch_output, incomplete_reason=reason)

    @staticmethod
    def _full_observation(consul: Consul, requested_at: float, watch_output: Mapping[str, str]) -> Observation:
        """Read the state from the manager's local copy.

        A consistent read can wait 7 s or more for a Raft leader, and a slow probe widens the error bar. Without a leader
        the local copy is stale, so the observation is incomplete.
        """
        checks = consul.request("GET", "/v1/health/state/any?stale")
        services_health = parse_services_health(KvStore(consul, stale=True).get_prefixes(KV_PREFIXES), checks)
        alive, leader = member_liveness(consul), consul.status.leader()
        if leader:
            return Observation(requested_at, time.monotonic(), True, alive, services_health, watch_output)
        reason = "there is no Raft leader"
        return Observation(requested_at, time.monotonic(), False, alive, watch_output=watch_output, incomplete_reason=reason)

    def _run_watch_command(self) -> dict[str, str]:
        """Return the sorted output lines of the watch command per host, omitting hosts where it fails."""
        output = {}
        for remote in self._watched_hosts if self._watch_command else ():
            try:
                result = remote.run(self._watch_command, timeout=5, repeat=True)
            except HostError:
                continue
            if result.code == 0:
                output[remote.host.name] = "\n".join(sorted(result.stdout.decode("utf-8", "replace").split("\n"))).strip()
        return output
