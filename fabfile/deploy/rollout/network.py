"""Apply the network pass of a deploy, and test the new links."""

from __future__ import annotations

from functools import partial

from ...session.context import Session
from ...session.network.timing import Distance
from ..delivery.progress import ProgressListener
from ..plan.model import ClusterPlan
from ..plan.network import network_only_plan
from .execute import apply_on_hosts, hosts_to_lock, require_new_links


def connect_hosts(session: Session, plan: ClusterPlan, command: str, progress: ProgressListener) -> tuple[Distance, ...]:
    """Change the firewall and the mesh on all hosts at once, wait until the new links work, and return their round trips.

    Raises:
        MultipleErrors: A host could not be changed, or a link does not work. Nothing uses the new links yet.
        RefusedError: A joining host is too far away.
    """
    parts = {name: network_only_plan(host_plan, plan.facts[name]) for name, host_plan in plan.host_plans.items()}
    host_plans = {name: part for name, part in parts.items() if part}
    locking = session.reporting_to(partial(progress.notice, "cluster"))
    with locking.cluster_lock(hosts_to_lock(session, plan), command) as holder:
        if host_plans:
            progress.wave("network", list(host_plans))
            apply_on_hosts(session, host_plans, f"{holder.owner} {command}", progress)
        return require_new_links(session, plan, progress)
