"""Report what a cluster does not do while another copy of it may be the owner."""

from __future__ import annotations

from collections.abc import Iterator

from nexus_agents.protocol.ownership import Ownership

from ..config.model.cluster import Cluster
from .problems import Problem, ProblemKind


def owner_duties(cluster: Cluster) -> list[str]:
    """Name the configured activities that only the owner performs."""
    duties = {
        "backups": cluster.backups,
        "DNS updates": cluster.dns,
        "heartbeats": cluster.alerts and cluster.alerts.heartbeat,
    }
    return [name for name, is_configured in duties.items() if is_configured]


def ownership_problems(cluster: Cluster, ownership: Ownership) -> Iterator[Problem]:
    """Yield one problem if the cluster has duties but is not the owner."""
    if not ownership.is_owner and (duties := owner_duties(cluster)):
        yield Problem.plain(ProblemKind.NOT_OWNER, f"no {', no '.join(duties)}: {ownership.describe()}")
