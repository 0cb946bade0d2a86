"""Sample cluster states for the dashboard."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from fabfile.config.model.cluster import Cluster
from fabfile.config.placement.capacity import Workload
from fabfile.config.placement.outages import Outage, predict_outages
from fabfile.health.history import LoggedEvent
from fabfile.health.jobs import JobHealth
from fabfile.health.services import InstanceHealth, RecentRestarts, ServiceHealth, ServicesHealth
from fabfile.observe.dashboard.model.state import DashboardState, DrillSummary, HostReading, Traffic
from fabfile.observe.doctor.model import Certificate
from fabfile.session.audit.model import AuditRecord
from fabfile.session.facts.diagnostics import ClockOffset, Disk, HostDiagnostics
from nexus_agents.protocol import keys
from nexus_agents.protocol.jobs import JobResult, PastRun
from nexus_agents.protocol.leadership import Event, EventKind
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import CheckKind, HealthCheck, Replicas
from tests.support.messages import make_spec
from tests.support.samples.backup_health import backup_health, failing_values
from tests.support.samples.cluster import make_cluster
from tests.support.samples.database_health import LEADER, STANDBY, database_health
from tests.support.samples.diagnostics import FACTS, GB, make_diagnostics, status
from tests.support.samples.workloads import sized

DAY = 86_400.0
SIX_HOSTS = make_cluster(m1="manager", m2="manager", m3="manager", w1="worker", w2="worker", lb1="loadbalancer")
THIRTY_HOSTS = make_cluster(
    **{f"m{n}": "manager" for n in range(1, 6)},
    **{f"w{n}": "worker" for n in range(1, 23)},
    **{f"lb{n}": "loadbalancer" for n in range(1, 4)},
)
SPECS = {
    name: make_spec(name, image=image, port=8080, check=HealthCheck(kind=CheckKind.HTTP), replicas=Replicas(min=2, max=2))
    for name, image in (("web", "shop/web:4.12.0"), ("api", "shop/api:2.3.1"), ("db", "postgres:16"))
}


def service(name: str, *hosts: str, desired: int | None = None) -> ServiceHealth:
    running = tuple(InstanceHealth(host, InstanceState.RUNNING, True, True) for host in hosts)
    return ServiceHealth(name, len(hosts) if desired is None else desired, running)


def host_diagnostics(number: int) -> HostDiagnostics:
    """Return diagnostics that vary slightly with the host's number."""
    disk = Disk("/", 80 * GB, (52 - 3 * (number % 9)) * GB, 1000, 900)
    return HostDiagnostics((disk,), 4 * GB, int((2.9 - 0.25 * (number % 7)) * GB), load=0.2 + 0.17 * (number % 8))


def outages_of(cluster: Cluster, services: tuple[ServiceHealth, ...]) -> dict[str, Outage]:
    """Predict the failure of each host that runs these services. Those with several instances have a route."""
    specs = {s.name: sized(s.name, 64, len(s.instances), app=s.app) for s in services}
    hosts = {host.name: ClusterHost(address="", roles=host.roles) for host in cluster.hosts}
    assigned = {host: {s.name: specs[s.name] for s in services for i in s.instances if i.host == host} for host in hosts}
    routes = [Route(service=s.name, domain="example.org") for s in services if len(s.instances) > 1]
    dead = frozenset(i.host for s in services for i in s.instances if i.host_down)
    return predict_outages(Workload(hosts=hosts, specs=specs, assignments=assigned, routes=routes, dead=dead))


def healthy_state(cluster: Cluster, services: tuple[ServiceHealth, ...], now: float, **changes: Any) -> DashboardState:
    """Return the state of a healthy cluster with these services."""
    health = ServicesHealth(services, "m1", 7)
    consul = status(cluster, leader="m2", services_health=health)
    by_host = {host.name: host_diagnostics(n) for n, host in enumerate(cluster.hosts)}
    by_host |= {name: replace(by_host[name], snapshot=(now - 1500, now - 90 * DAY)) for name in ("m1", "m2", "m3")}
    diagnostics = make_diagnostics(
        cluster,
        consul,
        vitals=by_host,
        outages=outages_of(cluster, services),
        now=now - 8,
        specs=SPECS,
        certificates=(Certificate("lb1", "users", ("shop.example.org",), now - 20 * DAY, now + 62 * DAY),),
    )
    state = DashboardState(
        cluster,
        consul,
        now - 1,
        health,
        now - 1,
        diagnostics,
        {name: HostReading(now - 4, by_host[name], ClockOffset(0.01, 0.05)) for name in diagnostics.facts},
        events=events(now),
        audit=audit(now),
        drills=drills(now),
    )
    return replace(state, **changes)


def events(now: float) -> tuple[LoggedEvent, ...]:
    rows = (
        (20.2, "elected", "m3 is primary, epoch 5"),
        (20.1, "place", "place web on w1: 1 more is desired"),
        (20.1, "place", "place api on w2: 1 more is desired"),
        (15.5, "elected", "m2 is primary, epoch 6"),
        (9.3, "remove", "remove web from w2: w2 is drained"),
        (9.2, "place", "place web on w1: w2 is drained"),
        (8.4, "place", "place web on w2: 1 more is desired"),
        (3.1, "elected", "m1 is primary, epoch 7"),
        (3.0, "replace", "replace web on w1: a new version"),
        (2.9, "replace", "replace web on w2: a new version"),
    )
    return tuple(
        LoggedEvent(
            n,
            Event(at=now - hours * 3600, epoch=7, host="m1", session="s", kind=EventKind(kind), text=text),
            keys.event_key(7, n),
        )
        for n, (hours, kind, text) in enumerate(rows)
    )


def audit(now: float) -> tuple[AuditRecord, ...]:
    rows = (
        (20.3, "deploy --hosts all", "done"),
        (9.4, "host.drain w2 --reason 'new disk'", "done"),
        (3.2, "service.deploy --name web", "done"),
        (1.2, "upgrade consul 1.22.7", "failed"),
    )
    return tuple(
        AuditRecord(str(n), now - hours * 3600, "ann@laptop", command, ended=now, outcome=outcome)
        for n, (hours, command, outcome) in enumerate(rows)
    )


def drills(now: float) -> tuple[DrillSummary, ...]:
    return (
        DrillSummary("kill-primary", "PASS", now - 15.6 * 3600, "m3", 0.84, 5.0, 0, "a.html"),
        DrillSummary("kill-service", "PASS", now - 16 * 3600, "web on w1", 1.31, 10.0),
        DrillSummary("stop-host", "FAIL", now - 6 * DAY, "w2", 41.0, 30.0, 3),
    )


SHOP = (service("api", "w1", "w2"), service("db", "w1"), service("web", "w1", "w2"))


def six_hosts(now: float) -> DashboardState:
    return healthy_state(SIX_HOSTS, SHOP, now)


def applications(now: float) -> DashboardState:
    named = (("shop", "web"), ("shop", "db"), ("shop-staging", "web"), ("blog", "web"))
    services = [service("api", "w1"), *(replace(service(f"{app}_{name}", "w1", "w2"), app=app) for app, name in named)]
    return healthy_state(SIX_HOSTS, tuple(sorted(services, key=lambda s: s.name)), now)


def thirty_hosts(now: float) -> DashboardState:
    """Return a large cluster with traffic statistics and 24 hours of host history."""
    names = [host.name for host in THIRTY_HOSTS.hosts_with_role("worker")]
    services = [service(f"{kind}-{n}", *names[n : n + 3]) for n in range(0, 18, 2) for kind in ("web", "jobs")]
    traffic = {s.name: Traffic(3.4 * n, 0.3 if n == 5 else 0.0, 12.0 + n, 80.0 + 9 * n) for n, s in enumerate(services)}
    days = {
        h.name: tuple(None if 90 < p < 110 else 25 + 20 * math.sin(p / 30 + n) + p % 7 for p in range(288))
        for n, h in enumerate(THIRTY_HOSTS.hosts)
    }
    return healthy_state(THIRTY_HOSTS, tuple(services), now, traffic=traffic, cpu_history=days)


def many_instances(now: float) -> DashboardState:
    """Return a cluster with 100 instances of one service, three of which fail their check."""
    instances = [InstanceHealth(h, InstanceState.RUNNING, True, True, slot=n) for h in ("w1", "w2") for n in range(1, 51)]
    output = "TCP connect 10.77.5.49:8080: Connection refused"
    instances[-3:] = [replace(i, state=InstanceState.STARTING, passing=False, check_output=output) for i in instances[-3:]]
    return healthy_state(SIX_HOSTS, (*SHOP[:2], ServiceHealth("web", 100, tuple(instances))), now)


def one_dead(now: float) -> DashboardState:
    """Return a cluster in which w2 has lost power and its instances have not been replaced yet."""
    healthy = six_hosts(now)
    lost = InstanceHealth("w2", InstanceState.UNKNOWN, False, True, host_down=True)
    services = (
        replace(SHOP[0], instances=(SHOP[0].instances[0], lost)),
        SHOP[1],
        replace(SHOP[2], instances=(SHOP[2].instances[0], lost)),
    )
    consul = status(
        SIX_HOSTS,
        leader="m2",
        members={h.name: h.name != "w2" for h in SIX_HOSTS.hosts},
        services_health=ServicesHealth(services, "m1", 7),
    )
    unreachable = HostReading(now - 2, error="192.0.2.5:22 is closed or unreachable")
    return replace(healthy, status=consul, host_readings={**healthy.host_readings, "w2": unreachable})


def restarting(now: float) -> DashboardState:
    """One replica of web is in a crash loop, api restarted once, and a job was stopped after a failed run."""
    once = InstanceHealth("w1", InstanceState.RUNNING, True, True, restarts=RecentRestarts(1, "signal SIGSEGV", False, 1))
    loop = RecentRestarts(7, "out of memory at the limit of 48M; exit code 3", True, 7)
    looping = InstanceHealth("w2", InstanceState.CRASH_LOOP, False, True, f"crash loop: {loop.text}", restarts=loop)
    runs = (
        PastRun(due=now - 60, result=JobResult.STOPPED, host="w1", reason="an operator requested it"),
        PastRun(due=now - DAY, result=JobResult.FAILED, host="w2", exit_code=3),
    )
    services = (
        replace(SHOP[0], instances=(once, SHOP[0].instances[1])),
        SHOP[1],
        ServiceHealth("report", 0, (), job=JobHealth("@daily", next_due=now + DAY, recent_runs=runs)),
        replace(SHOP[2], instances=(SHOP[2].instances[0], looping)),
    )
    return healthy_state(SIX_HOSTS, services, now)


def no_primary(now: float) -> DashboardState:
    """Return a cluster in which two of three managers are down."""
    healthy = six_hosts(now)
    consul = status(
        SIX_HOSTS,
        leader=None,
        voters=(),
        members={h.name: h.name not in ("m1", "m2") for h in SIX_HOSTS.hosts},
        services_health=ServicesHealth(),
        server="m3",
    )
    unreachable = {name: HostReading(now - 2, error="no route to host") for name in ("m1", "m2")}
    services = ServicesHealth(SHOP, "m1", 7)
    return replace(
        healthy,
        status=consul,
        services=services,
        services_at=now - 95,
        host_readings={**healthy.host_readings, **unreachable},
    )


def failing_backups(now: float) -> DashboardState:
    state = six_hosts(now)
    assert state.status
    return replace(state, status=replace(state.status, backups=backup_health(failing_values(now), now)))


def with_services(health: ServicesHealth, now: float) -> DashboardState:
    return replace(six_hosts(now), status=status(SIX_HOSTS, leader="m2", services_health=health))


def nothing_deployed(now: float) -> DashboardState:
    bare = replace(FACTS, units={}, current=None)
    consul = status(SIX_HOSTS, server=None, leader=None, voters=(), members={}, services_health=ServicesHealth())
    diagnostics = make_diagnostics(
        SIX_HOSTS, consul, dict.fromkeys((h.name for h in SIX_HOSTS.hosts), bare), now=now, specs={}, members=None
    )
    return DashboardState(SIX_HOSTS, diagnostics=diagnostics)


CASES: Mapping[str, Callable[[float], DashboardState]] = {
    "six": six_hosts,
    "applications": applications,
    "thirty": thirty_hosts,
    "one-dead": one_dead,
    "no-primary": no_primary,
    "nothing-deployed": nothing_deployed,
    "first-look": lambda _: DashboardState(SIX_HOSTS),
    "many-instances": many_instances,
    "database": lambda now: with_services(database_health("ready ready waiting", LEADER, STANDBY), now),
    "restarting": restarting,
    "failing-backups": failing_backups,
}
