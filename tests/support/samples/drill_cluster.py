"""A sample cluster for tests of drill planning."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.chaos.runner.plan import DrillInputs, DrillPlan, DrillRequest, plan_drill
from fabfile.config.placement.capacity import Workload
from fabfile.config.services.parser import parse_services
from fabfile.health.services import InstanceHealth, ServiceHealth, ServicesHealth
from fabfile.session.facts.addresses import HostAddress
from nexus_agents.protocol.naming import instance_name
from nexus_agents.protocol.network import ClusterHost
from tests.support.samples.cluster import make_cluster

CLUSTER = make_cluster(m1="manager worker", m2="manager", m3="manager", w1="worker", w2="worker", lb1="loadbalancer")
ALIVE = {h.name: True for h in CLUSTER.hosts}


def service(name: str, desired: int | None, *hosts: str) -> ServiceHealth:
    """Return a service's health. In `hosts`, `w1` is a passing instance and `-w1` a running one that fails its check."""
    names = [host.removeprefix("-") for host in hosts]
    instances = (
        InstanceHealth(h, "running", h == hosts[n], True, slot=names[: n + 1].count(h)) for n, h in enumerate(names)
    )
    return ServiceHealth(name, desired, tuple(instances))


def services_health(*services: ServiceHealth, primary: str | None = "m1") -> ServicesHealth:
    return ServicesHealth(services, primary, 3)


HEALTHY = services_health(service("api", 1, "w2"), service("web", 3, "m1", "w1", "w2"))
SERVICES = parse_services(
    "services:\n  api: {image: api:1, port: 8081}\n  web: {command: [web], port: 8080, replicas: 3, domain: web.test}\n",
    Path("services.yml"),
)
SNAPSHOT = DrillInputs(
    CLUSTER, HEALTHY, "m2", ALIVE, {h.name: HostAddress("10.0.0.1", "10.0.0.1") for h in CLUSTER.hosts}, SERVICES, "1.22"
)
# The same cluster with a database that is pinned to w1 by its volume.
WITH_VOLUMES = replace(
    SNAPSHOT,
    services_health=services_health(*HEALTHY.services, service("db", 1, "w1")),
    services=parse_services(
        "services:\n"
        "  api: {image: api:1, port: 8081}\n"
        "  db: {image: db:1, port: 5432, domain: db.test, volumes: ['db:/srv/db']}\n"
        "  web: {command: [web], port: 8080, replicas: 3, domain: web.test}\n",
        Path("services.yml"),
    ),
)


def with_workload(state: DrillInputs) -> DrillInputs:
    """Add the workload that matches the state's hosts and instances."""
    health, hosts = state.services_health, state.cluster.hosts
    instances = [(s.name, instance) for s in health.services for instance in s.instances]
    specs = {s.name: s.spec() for s in state.services}
    workload = Workload(
        hosts={h.name: ClusterHost(address=h.ssh, roles=h.roles, labels=h.labels) for h in hosts},
        specs=specs,
        assignments={
            h.name: {instance_name(name, i.slot): specs[name] for name, i in instances if i.host == h.name and name in specs}
            for h in hosts
        },
        unready=frozenset((name, i.host) for name, i in instances if not i.passing),
        routes=[route for s in state.services for route in s.route_entries()],
    )
    return replace(state, services_health=replace(health, workload=workload))


def plan(name: str, target: str = "", snapshot: DrillInputs = SNAPSHOT, **options: object) -> DrillPlan:
    return plan_drill(ALL_FAULTS[name], DrillRequest(target, **options), with_workload(snapshot))  # type: ignore[arg-type]
