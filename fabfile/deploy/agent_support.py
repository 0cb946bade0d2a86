"""Refuse a change that the agents on the hosts are too old to apply."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol.spec import ServiceSpec

from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..facts.paths import AGENT_ZIPAPP, STORE_DIRECTORY
from ..ssh.fleet import Fleet, for_each_host
from ..ssh.remote import Remote
from .plan.model import ApplicationPlan, ClusterPlan

# The module that came with each feature. A zip file lists its names as plain text.
STOPS_MODULE, GROUPS_MODULE = "protocol/stops.py", "placement/members.py"
SHARING_MODULE = "protocol/shared_paths.py"


def require_current_agents(remotes: Iterable[Remote], module: str = STOPS_MODULE, purpose: str = "this command") -> None:
    """Raise RefusedError if a reachable host has agents without the module."""
    results, _ = for_each_host(remotes, lambda remote: remote.run(["grep", "-qF", module, AGENT_ZIPAPP]))
    if outdated := sorted(host for host, result in results.items() if result.code == 1):
        message = f"the agents on {', '.join(outdated)} are too old for {purpose}; nothing was changed"
        raise RefusedError(Refusal.NOT_DEPLOYED, message, "upgrade them: inv deploy --hosts all")


def require_group_support(fleet: Fleet, application: ApplicationPlan, hosts: ClusterPlan | None) -> None:
    """Raise RefusedError if a host keeps agents that would restart all members at once, or kill those that wait."""
    groups = {spec.member_of for spec in application.after.specs.values() if spec.is_member}
    if groups and application.publishes:
        unchanged = application.facts.keys() - (hosts.host_plans if hosts else ())
        require_current_agents([fleet[name] for name in unchanged], GROUPS_MODULE, f"the members of {min(groups)}")


def require_sharing_support(fleet: Fleet, application: ApplicationPlan, hosts: ClusterPlan | None) -> None:
    """Raise RefusedError if a load balancer keeps agents that would omit the routes on another application's domain."""
    if application.publishes and any(route.owner for route in application.after.routes):
        unchanged = application.facts.keys() - (hosts.host_plans if hosts else ())
        balancers = [fleet[host.name] for host in fleet.cluster.hosts_with_role("loadbalancer") if host.name in unchanged]
        require_current_agents(balancers, SHARING_MODULE, "a shared domain")


def refuse_rollback_without_groups(fleet: Fleet, rollback: ClusterPlan, specs: Iterable[ServiceSpec]) -> None:
    """Raise RefusedError if the published `specs` have members, and a host would return to agents that predate them."""
    groups = {spec.member_of for spec in specs if spec.is_member}
    for host, plan in rollback.host_plans.items() if groups else ():
        agents = next((change.desired for change in plan.files if change.path == AGENT_ZIPAPP), None)
        if agents and fleet[host].run(["grep", "-qF", GROUPS_MODULE, STORE_DIRECTORY + agents.sha256]).code == 1:
            message = f"the previous agents of {host} are too old for the members of {min(groups)}; nothing was changed"
            raise RefusedError(Refusal.ROLLBACK_UNSUPPORTED, message, "deploy that service with `replicas: 1` first")
