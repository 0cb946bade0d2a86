"""Move a cluster of release 0.2.0 or older onto the mesh. Delete this module once those releases are unsupported.

The migration stops the control plane for a while. Services keep running until a rolling update replaces them:

1. Take a snapshot, start the mesh beside the old addresses, and test every link.
2. Stop the old agents, so that none reacts to the next steps. Caddy and the instances keep running.
3. Stop Consul everywhere, delete the instances' registrations, and start it on the mesh. Raft keeps its data.
4. Deploy the rest in waves, but publish nothing. Without the list of hosts, the primary writes no network table, and
   without that the load balancers keep their upstreams.
5. Publish the hosts once the workers have checked their instances. Service addresses now lead to the old instances.
6. Point the old instances' hosts files at the service addresses, so that they follow the services that move before them.
7. Publish the services, which replaces each instance once.
8. Close the old ports.

Only step 8 writes the range to the hosts' identity files. Until the managers have it, every deploy resumes here.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from invoke.exceptions import Exit

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import try_decode
from nexus_agents.protocol.network import HostHealth, NetworkTable, TableVersion

from ..common.errors import HostError, MultipleErrors
from ..common.scripts import load_python_script
from ..facts.identity import consul_address, existing_node_ids
from ..facts.paths import CONSUL_BINARY, CONSUL_CONFIG_DIRECTORY, CONSUL_CONFIG_FILE, CONSUL_UNIT_FILE
from .desired.consul import API_ACCOUNT
from .plan.network import partial_plan

if TYPE_CHECKING:
    from ..consul_client.api import Consul
    from ..ssh.fleet import Fleet
    from ..ssh.remote import Remote
    from .plan.planner import DeployPlan
    from .progress import ProgressListener

T = TypeVar("T")
SUMMARY = "the cluster moves to an encrypted mesh: the control plane stops briefly, then each instance is replaced once"
# After a reboot, an old orchestrator or balancer would act on the emptied catalog. The worker must still start services.
_STOP_AGENTS = """set -e
for unit in nexus-orchestrator.service nexus-balancer.service; do
  if [ -f "/etc/systemd/system/$unit" ]; then systemctl disable --quiet --now "$unit"; fi
done
systemctl stop 'nexus-worker*.service'"""
# The gossip snapshot lists the members at their old addresses, and Consul would try to rejoin each of them.
_STOP_CONSUL = """set -e
systemctl stop consul.service
rm -f /var/lib/consul/serf/local.snapshot
grep -rlsE 'ID":"(service:)?nexus-svc-' /var/lib/consul/services /var/lib/consul/checks | xargs -r rm -f"""
_WRITE_RAFT_PEERS = """cd /var/lib/consul/raft 2>/dev/null || exit 0
printf %s "$1" >peers.json.new && chown consul peers.json.new && mv peers.json.new peers.json"""
_AGENT_TIMEOUT = 90.0  # seconds for the new agents to report
_CHECK_TIMEOUT = 30.0  # seconds for the old instances to pass their first check; one that was failing before never does


def migrate(
    fleet: Fleet,
    plan: DeployPlan,
    command: str,
    progress: ProgressListener,
    *,
    replan: Callable[[], DeployPlan],
    connect: Callable[[DeployPlan], None],
    upgrade_hosts: Callable[[], None],
    replace_instances: Callable[[], None],
    close_old_ports: Callable[[], None],
) -> None:
    """Run the steps that are not finished yet.

    Args:
        replan: Probes the hosts and plans again, with the old ports open.
        connect: Brings up the mesh, and measures it for later plans.
        upgrade_hosts: Step 4.
        replace_instances: Step 7. Raises Exit if a service does not become ready.
        close_old_ports: Step 8, which is a regular deploy.
    """
    from ..consul_client.api import query_first_server
    from ..consul_client.snapshots import take_safety_snapshot
    from .rollout.gates import has_leader

    servers = fleet.select(plan.running_managers())
    is_untouched = not any(_has_new_consul(plan, name) for name in plan.facts)
    if is_untouched and plan.secrets.management and servers and has_leader(servers):
        progress.notice("managers", f"saved the cluster state as snapshot {take_safety_snapshot(fleet, 'upgrade')}")
    connect(replan())
    _move_consul(fleet, replan(), command, progress)
    upgrade_hosts()
    servers = fleet.select(plan.reachable_managers())
    query_first_server(servers, _deregister_instances)
    _route_old_instances(fleet, servers, plan, progress)
    failure = None
    try:
        replace_instances()
    except Exit as error:
        # A service that is broken for another reason must not leave the migration pending.
        if any(
            spec.network is None
            for a in _read(servers, keys.ASSIGNMENTS, Assignment).values()
            for spec in a.services.values()
        ):
            progress.notice(
                "all hosts", "the old ports stay open for the remaining old instances; fix them and deploy again"
            )
            raise
        failure = error
    progress.step("all hosts", "on the mesh; closing the old ports")
    close_old_ports()
    if failure:
        raise failure


def _has_new_consul(plan: DeployPlan, name: str) -> bool:
    """Return whether step 3 has configured the host's Consul. All earlier configurations have node metadata."""
    facts = plan.facts[name]
    is_on_mesh = consul_address(facts) == plan.addresses[name].mesh
    return is_on_mesh and b"node_meta" not in (facts.files[CONSUL_CONFIG_FILE].content or b"")


def _is_consul_file(path: str) -> bool:
    return path in (CONSUL_BINARY, CONSUL_UNIT_FILE) or path.startswith(f"{CONSUL_CONFIG_DIRECTORY}/")


def _move_consul(fleet: Fleet, plan: DeployPlan, command: str, progress: ProgressListener) -> None:
    from ..consul_client import lock
    from .plan.diff import UnitAction, UnitChange
    from .rollout import gates
    from .rollout.execute import apply_on_hosts

    deployed = [name for name in plan.host_plans if name in plan.deployed_levels]
    if all(_has_new_consul(plan, name) and plan.facts[name].units["consul.service"].running for name in deployed):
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


def _deregister_instances(consul: Consul) -> bool:
    """Remove the old instances from the catalog. Their hosts' agents are no longer allowed to."""
    for check in consul.request("GET", "/v1/health/state/any"):
        if check["Node"] != keys.CATALOG_NODE and check["ServiceID"].startswith(keys.INSTANCE_PREFIX):
            consul.request("PUT", "/v1/catalog/deregister", {"Node": check["Node"], "ServiceID": check["ServiceID"]})
    return True


def _route_old_instances(fleet: Fleet, servers: Sequence[Remote], plan: DeployPlan, progress: ProgressListener) -> None:
    """Run steps 5 and 6."""
    from ..consul_client.published_hosts import publish_hosts, read_published_hosts

    assigned = {keys.host_of(key): a for key, a in _read(servers, keys.ASSIGNMENTS, Assignment).items()}
    workers = [host.name for host in plan.cluster.hosts_with_role("worker")]
    running = {
        host: {name for name, spec in assigned[host].services.items() if not spec.is_job}
        for host in workers
        if host in assigned
    }
    if not any(running.values()):
        return
    if read_published_hosts(servers) is None:
        progress.step("workers", "checking the running instances")
        _wait_for_health(servers, {host: names for host, names in running.items() if names})
        publish_hosts(servers, plan.hosts_to_publish(None))
    progress.step("all hosts", "routing the service addresses")
    balancers = [host.name for host in plan.cluster.hosts_with_role("loadbalancer")]
    agents = [*((host, "router") for host in (*workers, *balancers)), *((host, "balancer") for host in balancers)]

    def unconfirmed() -> list[tuple[str, str]]:
        confirmed = _read(servers, keys.CONFIRMATIONS, TableVersion)
        return [agent for agent in agents if keys.confirmation_key(*agent) not in confirmed]

    for host, agent in _wait_until_empty(unconfirmed, _AGENT_TIMEOUT):
        raise _agent_error(host, agent, "has not applied the network table")
    tables = _read(servers, keys.NETWORK_TABLE, NetworkTable).values()
    addresses = {name: service.address for table in tables for name, service in table.services.items()}
    program = f"{load_python_script('redirect_hosts_files')}\nmain('/run/nexus-worker', {addresses!r})\n"
    _run_everywhere([fleet[host] for host in workers], f"python3 -I -S - <<'END'\n{program}END")


def _wait_for_health(servers: Sequence[Remote], running: dict[str, set[str]]) -> None:
    """Wait until the workers have checked their instances. `running` has the instances' names by host."""

    def read_passing() -> dict[str, set[str]]:
        return {
            key.removeprefix(keys.INSTANCE_HEALTH): {name for name, i in health.instances.items() if i.passing}
            for key, health in _read(servers, keys.INSTANCE_HEALTH, HostHealth).items()
        }

    def with_failing_instances() -> list[str]:
        return [host for host, names in read_passing().items() if running.get(host, set()) - names]

    for host in _wait_until_empty(lambda: sorted(running.keys() - read_passing().keys()), _AGENT_TIMEOUT):
        raise _agent_error(host, "worker", "has not reported the health of its instances")
    _wait_until_empty(with_failing_instances, _CHECK_TIMEOUT)


def _agent_error(host: str, agent: str, problem: str) -> HostError:
    hint = f"the old instances keep running; read inv host.logs {host} --unit nexus-{agent}, then deploy again"
    return HostError(host, f"its {agent} agent {problem} after {_AGENT_TIMEOUT:.0f} s", hint)


def _wait_until_empty(find_pending: Callable[[], list[T]], timeout: float) -> list[T]:
    """Poll for up to `timeout` seconds, and return what is still pending."""
    deadline = time.monotonic() + timeout
    while (pending := find_pending()) and time.monotonic() < deadline:
        time.sleep(0.3)
    return pending


def _read(servers: Sequence[Remote], prefix: str, message_type: type[T]) -> dict[str, T]:
    """Return the readable messages below a prefix, by key."""
    from ..consul_client.api import query_first_server

    _, entries = query_first_server(servers, lambda consul: consul.kv.get(prefix, recurse=True))
    return {e["Key"]: message for e in entries or () if (message := try_decode(message_type, e["Value"] or b""))}
