"""Move a cluster of release 0.2.0 or older onto the mesh. Delete this module once those releases are unsupported.

The migration stops the control plane for some seconds, and never a service:

1. Take a snapshot, start the mesh beside the old addresses, and test every link.
2. Stop the orchestrators and the load balancers' agents, so that neither reacts to the next step. Caddy keeps running.
3. Stop Consul everywhere, and start it on the mesh. Raft identifies servers by ID, and keeps its data.
4. Deploy the rest in waves. The workers register their instances at the new addresses.
5. Close the old ports.

Only step 5 writes the range to the hosts' identity files. Until the managers have it, every deploy resumes here.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING

from ..common.errors import HostError, MultipleErrors
from ..facts.identity import consul_address, existing_node_ids
from ..facts.paths import CONSUL_BINARY, CONSUL_CONFIG_DIRECTORY, CONSUL_UNIT_FILE
from .desired.consul import API_ACCOUNT
from .plan.network import partial_plan

if TYPE_CHECKING:
    from ..consul_client.api import Consul
    from ..ssh.fleet import Fleet
    from ..ssh.remote import Remote
    from .plan.planner import DeployPlan
    from .progress import ProgressListener

SUMMARY = "the cluster moves to an encrypted mesh: Consul and the orchestrators stop briefly, and services keep running"
_STOP_AGENTS = "systemctl stop 'nexus-orchestrator*.service' 'nexus-balancer*.service'"  # a pattern may match nothing
# The gossip snapshot lists the members at their old addresses, and Consul would try to rejoin each of them.
_STOP_CONSUL = "systemctl stop consul.service && rm -f /var/lib/consul/serf/local.snapshot"
_WRITE_RAFT_PEERS = """cd /var/lib/consul/raft 2>/dev/null || exit 0
printf %s "$1" >peers.json.new && chown consul peers.json.new && mv peers.json.new peers.json"""
_CATALOG_TIMEOUT = 60.0  # seconds


def migrate(
    fleet: Fleet,
    plan: DeployPlan,
    command: str,
    progress: ProgressListener,
    replan: Callable[[], DeployPlan],
    deploy: Callable[[], None],
) -> None:
    """Run steps 1 to 4. The caller closes the old ports with a regular deploy.

    Args:
        replan: Probes the hosts and plans again, with the old ports open.
        deploy: Deploys all hosts with the old ports open.
    """
    from ..consul_client.snapshots import take_safety_snapshot
    from .rollout.gates import has_leader
    from .rollout.network import connect_hosts

    servers = fleet.select(plan.running_managers())
    is_untouched = not any(_is_on_mesh(plan, name) for name in plan.facts)
    if is_untouched and plan.secrets.management and servers and has_leader(servers):
        progress.step("managers", f"saved the cluster state as snapshot {take_safety_snapshot(fleet, 'upgrade')}")
    connect_hosts(fleet, replan(), command, progress)
    _move_consul(fleet, replan(), command, progress)
    deploy()
    _wait_for_catalog(fleet, plan, progress)


def _is_on_mesh(plan: DeployPlan, name: str) -> bool:
    return consul_address(plan.facts[name]) == plan.addresses[name].mesh


def _is_consul_file(path: str) -> bool:
    return path in (CONSUL_BINARY, CONSUL_UNIT_FILE) or path.startswith(f"{CONSUL_CONFIG_DIRECTORY}/")


def _move_consul(fleet: Fleet, plan: DeployPlan, command: str, progress: ProgressListener) -> None:
    from ..consul_client import lock
    from .plan.diff import UnitAction, UnitChange
    from .rollout import gates
    from .rollout.execute import apply_on_hosts

    deployed = [name for name in plan.host_plans if name in plan.deployed_levels]
    if all(_is_on_mesh(plan, name) and plan.facts[name].units["consul.service"].running for name in deployed):
        return
    remotes = [fleet[name] for name in deployed]
    restart = (UnitChange(UnitAction.RESTART, "consul.service", "moves to the mesh"),)
    host_plans = {}
    for name in deployed:
        whole = replace(plan.host_plans[name], units=restart)
        if part := partial_plan(whole, plan.facts[name], _is_consul_file, ["consul.service"], [API_ACCOUNT.name]):
            host_plans[name] = replace(part, units=restart)
    with lock.cluster_lock(remotes, command) as holder:
        progress.wave("moving Consul to the mesh", deployed)
        _run_everywhere(remotes, _STOP_AGENTS)
        _run_everywhere(remotes, _STOP_CONSUL)
        servers = [r for r in remotes if r.host.has_role("manager")]
        if len(servers) < 3:
            _run_everywhere(servers, _WRITE_RAFT_PEERS, _raft_peers(plan, [server.host.name for server in servers]))
        apply_on_hosts(fleet, host_plans, f"{holder.owner} {command}", progress)
        for server in servers:
            gates.wait_for_first_start(server, 1)
        if plan.secrets.management:  # without it, Consul has no ACLs yet and restarts again at each security level
            gates.wait_for_quorum(servers[0], [server.host.name for server in servers], gates.REJOIN_TIMEOUT)
            gates.wait_for_members(servers[0], remotes)


def _raft_peers(plan: DeployPlan, servers: Sequence[str]) -> str:
    """Return a peers.json, from which Consul replaces its Raft configuration when it starts.

    With fewer than three servers, the leader never corrects its own address. Recovery commits each server's whole log,
    which is safe only in that case: every election then needs all votes, so the longest log wins.
    """
    node_ids = existing_node_ids(plan.facts)
    return json.dumps([{"id": node_ids[name], "address": f"{plan.addresses[name].mesh}:8300"} for name in servers])


def _run_everywhere(remotes: Sequence[Remote], script: str, *args: str) -> None:
    from ..ssh.fleet import for_each_host

    _, errors = for_each_host(remotes, lambda remote: remote.run_script(script + "\n", *args, repeat=True))
    if errors:
        raise MultipleErrors(errors)


def _wait_for_catalog(fleet: Fleet, plan: DeployPlan, progress: ProgressListener) -> None:
    """Wait until all instances are registered on the mesh. The load balancers follow the catalog within milliseconds."""
    from ..consul_client.api import query_first_server

    network = ip_network(plan.cluster.network)

    def hosts_off_mesh(consul: Consul) -> set[str]:
        names = [name for name, tags in consul.request("GET", "/v1/catalog/services").items() if "nexus" in tags]
        entries = (entry for name in names for entry in consul.request("GET", f"/v1/catalog/service/{name}"))
        return {e["Node"] for e in entries if ip_address(e["ServiceAddress"] or e["Address"]) not in network}

    deadline = time.monotonic() + _CATALOG_TIMEOUT
    while late := query_first_server(fleet.select(plan.reachable_managers()), hosts_off_mesh) & plan.facts.keys():
        if time.monotonic() > deadline:
            hint = "the old ports are still open; inv status shows the worker's state; then deploy again"
            raise HostError(min(late), "its instances are still registered at its old address", hint)
        time.sleep(0.3)
    progress.step("all hosts", "on the mesh; closing the old ports")
