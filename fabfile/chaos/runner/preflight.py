"""Read the cluster's state before a drill, and wait for it to settle between drills.

Also lists the unmanaged containers that stopping Docker would stop. Nothing in this module changes the cluster.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from nexus_agents.protocol.naming import INSTANCE_PREFIX
from nexus_agents.protocol.timing import LAN

from ...common.errors import HostError, RefusedError
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.postgres import find_databases
from ...config.placement.capacity import Workload
from ...deploy.container_data import fetch_instance_risks
from ...health.postgres.members import query_members
from ...health.queries import check_balancers, fetch_consul_status
from ...session.consul_client.api import Consul
from ...session.consul_client.published_services import read_deployed_services
from ...session.context import Session
from ...session.facts.addresses import resolve_addresses
from ...session.facts.identity import read_identities
from ...session.network.timing import deployed_profile
from ...session.ssh.remote import Remote
from ...session.workspace.state import StateDirectory
from .plan import DrillInputs, DrillPlan
from .prober import Observation, steady_state_problems

_POLL_INTERVAL = 0.5  # seconds
_LIST_CONTAINERS_ARGV = ["docker", "ps", "--format", "{{.Names}}"]


def read_cluster_state(session: Session) -> DrillInputs:
    """Read the state that a drill is planned from.

    Raises:
        RefusedError: Drills are on hold, or a drill would measure nothing because no manager is reachable, there is no
            Raft leader, or placement is paused.
    """
    cluster = session.cluster
    status = fetch_consul_status(session.managers)
    if status.server is None or status.leader is None:
        problem = "no manager is reachable" if status.server is None else "there is no Raft leader"
        reason = Refusal.HOST_UNREACHABLE if status.server is None else Refusal.NO_LEADER
        raise RefusedError(reason, f"{problem}: a drill requires a healthy cluster", "inv status")
    if paused := status.services_health.paused:
        raise RefusedError(
            Refusal.PLACEMENT_PAUSED, f"{next(iter(paused.values()))}: a drill requires automatic recovery", "inv resume"
        )
    if hold := status.services_health.drill_hold:
        raise RefusedError(Refusal.DRILLS_ON_HOLD, f"{hold}; nothing was injected", "inv chaos.unhold")
    facts, errors = session.probe()
    standbys = check_balancers(session, status.services_health.standbys, [error.host for error in errors])
    services = read_deployed_services(session.store)
    return DrillInputs(
        cluster,
        replace(status.services_health, standbys=standbys),
        status.leader,
        status.members,
        resolve_addresses(cluster, facts, StateDirectory(cluster.state).addresses()),
        services,
        _consul_version(session, str(status.server)),
        deployed_profile(read_identities(facts).values()) or LAN,
        {name: query_members(session, database.members) for name, database in find_databases(services).items()},
        status.gaps,
    )


def refuse_container_data_loss(session: Session, plan: DrillPlan, workload: Workload) -> None:
    """Raise RefusedError if the fault could delete a container that has a database or uploads outside its volumes."""
    if "instances" not in plan.fault.losses:
        return
    service = plan.target.service if plan.fault.targets_instance else None
    if risks := fetch_instance_risks(session, workload, service=service or "", hosts=plan.target.hosts):
        hint = "see docs/reference/data-risks.md, or use --force 'REASON' to run it anyway; nothing was injected"
        raise RefusedError(Refusal.DATA_AT_RISK, "\n".join(risk.message for risk in risks), hint)


def wait_until_settled(session: Session, timeout: float) -> tuple[str, ...]:
    """Wait until all voters have caught up and the cluster is steady.

    Returns:
        The problems that remain after `timeout` seconds, or an empty tuple.
    """
    for _ in Attempts(timeout, _POLL_INTERVAL):
        if not (problems := _settling_problems(session)):
            break
    return problems


def _settling_problems(session: Session) -> tuple[str, ...]:
    cluster = session.cluster
    status = fetch_consul_status(session.managers)
    if status.server is None or status.leader is None:
        return ("no manager is reachable" if status.server is None else "there is no Raft leader",)
    problems = [f"{h.name} is not a voter" for h in cluster.hosts_with_role("manager") if h.name not in status.voters]
    try:
        if not Consul(session[status.server]).request("GET", "/v1/operator/autopilot/health")["Healthy"]:
            problems.append("a manager has not caught up yet")
    except HostError as error:
        problems.append(error.first_line)
    now = time.monotonic()
    return (*problems, *steady_state_problems(Observation(now, now, True, status.members, status.services_health), cluster))


def _consul_version(session: Session, host: str) -> str:
    try:
        return Consul(session[host]).version()
    except HostError:
        return ""


def list_unmanaged_containers(remotes: Sequence[Remote]) -> tuple[str, ...]:
    """Return the running containers that Nexus Ops does not manage, as `NAME on HOST`.

    Raises:
        HostError: Docker cannot list its containers, so the impact of the drill is unknown.
    """
    return tuple(f"{name} on {remote.host.name}" for remote in remotes for name in _unmanaged_container_names(remote))


def _unmanaged_container_names(remote: Remote) -> list[str]:
    result = remote.run(_LIST_CONTAINERS_ARGV, timeout=30)
    if result.code != 0:
        reason = result.stderr.strip() or f"exit code {result.code}"
        raise HostError(remote.host.name, f"listing Docker containers failed: {reason}", "nothing was injected")
    names = result.stdout.decode("utf-8", "replace").split()
    return sorted(name for name in names if not name.startswith(INSTANCE_PREFIX))
