"""Fence an unavailable host: isolate the services that it may still run on its copy of a volume.

The volume's hold removes these services from the host's assignment, so the host stops them as soon as it reaches a manager.
The fence also removes them from the network table without a drain, which ends their established connections. Neither step
needs the host's cooperation. The host's data is never deleted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.network import TableVersion
from nexus_agents.protocol.reports import WorkerReport
from nexus_agents.protocol.spec import DesiredServices
from nexus_agents.protocol.view import KvView

from ...common.errors import HostError
from ...health.network import TableConfirmation, parse_network_health
from ...health.services_parser import KV_PREFIXES, live_hosts
from ...session.consul_client.api import Consul
from ...session.consul_client.kv import KvStore
from ...session.context import Session
from ...session.ssh.errors import command_error
from ...session.ssh.remote import Remote
from .hold import Hold
from .model import Placement, VolumeSurvey, named_volumes
from .transfer import run_volume_script

FENCE_TIMEOUT = 90.0  # seconds; covers the election of a new primary, and the detection of another dead host
_STOP_MARGIN = 10.0  # seconds in addition to the stop timeout, for the drain and the report
_POLL_INTERVAL = 0.3


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceState:
    """How far a fence has taken effect.

    Attributes:
        withdrawn_in: A version of the network table without the stale instances. None while these instances are still
            in the table or in the host's assignment.
        pending: The agents of other live hosts that have not applied that version.
        down: The other hosts that have not applied it because they are down.
        is_running: Whether the fenced host is alive and still reports an instance.
    """

    withdrawn_in: TableVersion | None = None
    pending: tuple[TableConfirmation, ...] = ()
    down: tuple[str, ...] = ()
    is_running: bool = False

    @property
    def is_effective(self) -> bool:
        """Whether the stale instances are withdrawn, and all other live hosts have applied that network table."""
        return self.withdrawn_in is not None and not self.pending


def needs_fence(survey: VolumeSurvey, placement: Placement) -> bool:
    """Return whether SSH or Consul cannot reach the volume's host, so that a normal stop cannot be confirmed."""
    return placement.host in survey.unavailable


def fence_warning(survey: VolumeSurvey, placement: Placement) -> str:
    """Return what the operator should know before confirming a restore, or "" if it needs no fence."""
    host = placement.host
    if not needs_fence(survey, placement):
        return ""
    if host not in survey.dead:
        return (
            f"{host} is unreachable over SSH and will be fenced, but Consul still reports it as alive. "
            "If it is, fix the connection and use inv volume.move, which loses no data"
        )
    if host in survey.free:
        return (
            f"{host} is down in the cluster, but reachable over SSH, and will be fenced. "
            "Its data may be newer than the backup; inv doctor shows why it is disconnected"
        )
    if host in survey.unreachable:
        return (
            f"{host} will be fenced. Power it off if you can: until it reaches a manager, "
            "it can still serve stale data to clients that connect to it directly"
        )
    return f"{host} has left the cluster. Keep it powered off, or it runs its services on stale data"


def evaluate_fence(values: KvView, live: Collection[str], placement: Placement, previous: FenceState) -> FenceState:
    """Evaluate the fence around the placement's host.

    Args:
        live: The hosts that are up.
        previous: The last result. Its table version is reused, so that later table changes do not prolong the wait.
    """
    host, network = placement.host, parse_network_health(values, live)
    assignment = values.get(keys.ASSIGNMENTS.of(host))
    desired = values.get(keys.DESIRED_SERVICES) or DesiredServices(services={})
    services = [name for name, spec in desired.services.items() if placement.name in named_volumes(spec)]
    entries = network.table.services if network.table else {}
    if assignment and any(placement.name in named_volumes(spec) for spec in assignment.services.values()):
        return FenceState()
    if any(endpoint.host == host for name in services if name in entries for endpoint in entries[name].endpoints):
        return FenceState()
    version = previous.withdrawn_in or network.version
    behind = [agent for agent in network.unconfirmed(version) if agent.host != host]
    report = values.get(keys.REPORTS.of(host)) or WorkerReport()
    return FenceState(
        withdrawn_in=version,
        pending=tuple(agent for agent in behind if not agent.host_down),
        down=tuple(sorted({agent.host for agent in behind if agent.host_down})),
        is_running=host in live and any(naming.service_of(instance) in services for instance in report.services),
    )


def fence_volume(session: Session, survey: VolumeSurvey, hold: Hold, name: str) -> None:
    """Fence the host of a held volume, and wait until the other hosts enforce the fence.

    Safe to repeat. Lifting the hold on the same host also lifts the fence.

    Raises:
        HostError: The fence did not take effect within FENCE_TIMEOUT.
    """
    held = hold.placements[name]
    host = held.host
    session.report(f"{name}: fencing {host}")
    hold.write(replace(held, fenced=tuple(sorted({*held.fenced, host}))))
    state = _wait_for_fence(session, survey, hold.placements[name])
    session.report(f"{name}: {host} is fenced, and gets no traffic for it from the cluster")
    if state.is_running:
        session.report(f"warning: {host} has not stopped its stale copy yet; restart its nexus-worker, or power it off")
    if state.down:
        session.report(f"warning: hosts that are down enforce the fence only after they reconnect: {', '.join(state.down)}")


def _wait_for_fence(session: Session, survey: VolumeSurvey, placement: Placement) -> FenceState:
    """Wait until the fence is effective. If the fenced host is alive, also give it time to stop its services."""
    state, started = FenceState(), time.monotonic()

    def observe(consul: Consul) -> FenceState:
        values = KvStore(consul).get_prefixes(KV_PREFIXES)
        live = live_hosts(consul.request("GET", "/v1/health/state/any?consistent"))
        return evaluate_fence(values, live, placement, state)

    while True:
        elapsed = time.monotonic() - started
        try:
            state = session.query(observe)
        except HostError:  # a leader election may be in progress
            if elapsed > FENCE_TIMEOUT:
                raise
        if not state.is_effective:
            if elapsed > FENCE_TIMEOUT:
                raise _timeout_error(placement.host, state)
        elif not state.is_running or elapsed > survey.stop_timeout(placement.name) + _STOP_MARGIN:
            return state
        time.sleep(_POLL_INTERVAL)


def _timeout_error(host: str, state: FenceState) -> HostError:
    if state.pending:
        cause = f"no confirmation from {', '.join(agent.text for agent in state.pending)}"
        hint = "inv doctor shows why"
    else:
        cause = "the primary has not withdrawn the volume's services"
        hint = "check with inv status that there is a primary and that placement is not paused"
    return HostError(host, f"not fenced after {FENCE_TIMEOUT:.0f} s: {cause}", f"{hint}; then run the command again")


def stop_stale_copy(remote: Remote, survey: VolumeSurvey, name: str, suffix: str, report: Callable[[str], None]) -> None:
    """Rename a fenced host's copy to NAME.SUFFIX and stop its services, over SSH. A failure is only reported.

    The rename comes first: the worker still has its old assignment, but does not start a service whose volume is missing.
    """
    host = remote.host.name
    units = [f"{naming.instance_id(service)}.*" for service in survey.services(name)]
    try:
        for line in run_volume_script(remote, "retire", name, suffix):
            report(f"{host}: the stale copy is saved as {line.removeprefix('saved ')}")
        if units and (result := remote.run(["systemctl", "stop", "--no-block", *units])).code:
            raise command_error(remote.host, result)
    except HostError as error:
        report(f"warning: {host} runs its stale copy until it reconnects: {error.first_line}")
