"""Determine which managers are reachable, running, stopped or being demoted."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host, majority
from .identity import hosts_losing_role, read_identities
from .model import Facts


def reachable_managers(cluster: Cluster, facts: Mapping[str, Facts]) -> list[Host]:
    """Return the managers that responded to the probe."""
    return [h for h in cluster.hosts_with_role("manager") if h.name in facts]


def running_managers(cluster: Cluster, facts: Mapping[str, Facts]) -> list[Host]:
    """Return the managers that are running a Consul server. A worker awaiting promotion still runs a client."""
    deployed = read_identities(facts)
    return [
        h
        for h in reachable_managers(cluster, facts)
        if _runs_consul(facts[h.name]) and (h.name not in deployed or deployed[h.name].had_role("manager"))
    ]


def stopped_managers(cluster: Cluster, facts: Mapping[str, Facts]) -> list[Host]:
    """Return the deployed managers whose Consul is not running. Hosts awaiting promotion are not included."""
    deployed = read_identities(facts)
    return [
        h
        for h in reachable_managers(cluster, facts)
        if not _runs_consul(facts[h.name]) and h.name in deployed and deployed[h.name].had_role("manager")
    ]


def demoted_managers(cluster: Cluster, facts: Mapping[str, Facts]) -> list[Host]:
    """Return the hosts that were deployed as managers but no longer have that role in hosts.yml."""
    return hosts_losing_role("manager", cluster, read_identities(facts))


def demotion_warnings(cluster: Cluster, facts: Mapping[str, Facts]) -> list[str]:
    """Return a warning for each host that stops being a manager: its disk keeps Consul's data, snapshots and server key."""
    return [
        f"{host.name} is no longer a manager, but root there may still recover the cluster's keys and "
        "secrets; after this deploy, run `inv secrets.rotate tokens` and `inv secrets.rotate certs`"
        for host in demoted_managers(cluster, facts)
    ]


def describe_fault_tolerance(count: int) -> str:
    """Describe how many failures a cluster with `count` managers tolerates."""
    if count == 1:
        return "while it is down, services keep running but there is no failover or deploy"
    tolerated = (count - 1) // 2
    summary = f"{tolerated} may fail" if tolerated else "neither may fail"
    return summary + (f", as with {count - 1}; an odd number is better" if count % 2 == 0 else "")


def check_quorum_preserved(cluster: Cluster, facts: Mapping[str, Facts], selected: Collection[Host]) -> None:
    """Raise RefusedError if a deploy demotes so many managers that the rest are not a majority of the Raft peers.

    A server that restarts as a client remains a peer until the others remove it, which requires a majority of all peers.
    """
    demoted = demoted_managers(cluster, facts)
    leaving = [h.name for h in demoted if h in selected]
    if not leaving:
        return
    deployed = read_identities(facts)
    unreachable = [h for h in cluster.hosts_with_role("manager") if h.name not in facts]
    staying = [h for h in cluster.hosts_with_role("manager") if h.name in deployed and deployed[h.name].had_role("manager")]
    servers = len(demoted) + len(unreachable) + len(staying)
    remaining = len(running_managers(cluster, facts))
    if remaining < majority(servers):
        raise RefusedError(
            Refusal.QUORUM_AT_RISK,
            f"demoting {', '.join(leaving)} would leave {remaining} of {servers} managers running, which is not a majority",
            "demote fewer managers at a time, and continue when inv status shows that all managers are voters",
        )


def _runs_consul(host_facts: Facts) -> bool:
    """Return whether Consul is running, as a server or as a client."""
    unit = host_facts.units.get("consul.service")
    return unit is not None and unit.running
