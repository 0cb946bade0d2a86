"""A replicated database in Consul, as the commands and the alerts read it."""

from __future__ import annotations

from dataclasses import replace

from fabfile.config.model.postgres import ENGINE, RECIPE, RECIPE_VARIABLE, VERSION_VARIABLE, Layout, apply_layout
from fabfile.health.postgres.model import MemberStatus, Replica, Role
from fabfile.health.services import ServicesHealth
from fabfile.health.services_parser import parse_services_health
from nexus_agents.alerts.cluster_state import AlertInputs
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.hosts import Drain
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.reports import InstanceReport, InstanceState, Remark, WorkerReport
from nexus_agents.protocol.spec import DesiredServices, Group, Replicas
from nexus_agents.protocol.view import KvEntry
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec

HOSTS = ("m1", "w1", "w2")
STANDBY = MemberStatus(role=Role.STANDBY, is_ready=True)
LEADER = MemberStatus(
    role=Role.LEADER,
    is_ready=True,
    is_writable=True,
    standbys=(Replica(name="db-2", is_synchronous=True), Replica(name="db-3", lag=2048)),
)
_READY = InstanceReport(state=InstanceState.RUNNING, revision="r1", passing=True)
_FAILING_PROXY = replace(_READY, passing=False, check_output="GET /ready: 503", note="check output: GET /ready: 503")
_REPORTS = {
    "ready": _READY,
    "ready-unusable": replace(_READY, remark=Remark.parse("unusable: its disk is full")),
    "ready-unsafe": replace(_READY, remark=Remark.parse("unsafe: ALTER SYSTEM SET fsync = off")),
    "dead": _READY,  # its assignments and last report remain
    "old": replace(_READY, revision="r0"),
    "waiting": replace(_READY, passing=False, check_output="GET /ready: 503 copying the data"),
    "looping": replace(_READY, passing=False, state=InstanceState.CRASH_LOOP, note="exit code 1"),
}


def _consul(states: str, failing_proxy: str = "", recipe: int = RECIPE) -> tuple[dict[str, object], dict[str, bool]]:
    """Return the KV values and the hosts' liveness. `states` has a word for each member; proxies need two ready ones."""
    by_host = dict(zip(HOSTS, states.split(), strict=True))
    layout = Layout(1, tuple("" if state == "vacant" else host for host, state in by_host.items()))
    env = {VERSION_VARIABLE: "17", RECIPE_VARIABLE: str(recipe)}
    proxy = make_spec("db", engine=ENGINE, group=Group(name="db"), replicas=Replicas(all=True), env=env)
    members = [apply_layout(replace(proxy, name=f"db-{n}", group=Group(name="db", member=n)), layout) for n in (1, 2, 3)]
    hosts = {host: ClusterHost(address="198.18.0.1", roles=("worker",)) for host in HOSTS}
    values: dict[str, object] = {
        keys.DESIRED_SERVICES: DesiredServices(services={spec.name: spec for spec in (proxy, *members)}),
        keys.DESIRED_HOSTS: DesiredHosts(range="198.18.0.0/16", hosts=hosts),
    }
    proxy_report = _READY if states.count("ready") + states.count("old") >= 2 else _FAILING_PROXY
    for (host, state), member in zip(by_host.items(), members, strict=True):
        if state in _REPORTS:
            values[keys.ASSIGNMENTS.of(host)] = Assignment(epoch=1, services={"db": proxy, member.name: member})
            own = _FAILING_PROXY if host == failing_proxy else proxy_report
            values[keys.REPORTS.of(host)] = WorkerReport(services={"db": own, member.name: _REPORTS[state]})
        elif state == "drained":
            values[keys.DRAINS.of(host)] = Drain()
        elif state == "stopped":
            values |= {keys.STOPS + name: {} for name in ("db", member.name)}
    return values, {host: state != "dead" for host, state in by_host.items()}


def database_health(states: str = "ready ready ready", *statuses: MemberStatus, recipe: int = RECIPE) -> ServicesHealth:
    """Return what a command reads. `statuses` are those of the first members."""
    values, alive = _consul(states, recipe=recipe)
    checks = [{"Node": host, "CheckID": "serfHealth", "Status": "passing"} for host in HOSTS if alive[host]]
    health = parse_services_health(kv_view([KvEntry(key, encode(value), 1) for key, value in values.items()]), checks)
    return replace(health, primary="m1", member_statuses={f"db-{n}": status for n, status in enumerate(statuses, 1)})


def database_cluster_state(states: str, failing_proxy: str = "") -> AlertInputs:
    """Return what the alerts agent reads. The proxy on the host `failing_proxy` fails its check."""
    values, alive = _consul(states, failing_proxy)
    return AlertInputs(kv_view(values), alive=alive)
