"""The hosts, service specs and routes of a simulation run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.network import DEFAULT_NETWORK, ClusterHost, DesiredHosts
from nexus_agents.protocol.spec import CheckKind, HealthCheck, NetworkMode, Replicas, Schedule, ServiceSpec, VolumeMount
from nexus_agents.protocol.standby import StandbyRecord
from tests.support.messages import make_route, make_spec

MANAGERS = ("m1", "m2", "m3")
WORKERS = ("w1", "w2", "w3")
BALANCER = "b1"
ROUTED_SERVICES = ("web", "api")  # services with a domain
VOLUME = "data"  # shared by the services db and backup
JOB = "report"  # runs every minute
TTL_SERVICE = "job"  # a service without its own health check
START_FIRST_SERVICE = "api"
LARGE_SERVICE = "cache"  # a worker has the memory for only one instance, so it stops first and cannot fail over
LARGE_MB, WORKER_MB = 2000, 3500
BROKEN = "-broken"  # ends a revision that crashes before it passes its check
RANGE = "10.77.0.0/16"
PORT = 8080  # used by every service


@dataclass(frozen=True, slots=True)
class Pair:
    """An application with one standby volume, and its first two hosts. `memory_mb` is that of its `service`."""

    app: str
    service: str
    volume: str
    active: str
    standby: str
    memory_mb: int

    @property
    def record(self) -> StandbyRecord:
        """The record that the first deploy writes."""
        addresses = {host: address(host) for host in (self.active, self.standby)}
        return StandbyRecord(
            generation=1, active=self.active, standby=self.standby, addresses=addresses, volumes=(self.volume,)
        )


def _opposite_pairs(db_mb: int, blog_mb: int) -> tuple[Pair, ...]:
    return Pair(DEFAULT_APP, "db", VOLUME, "w1", "w2", db_mb), Pair("blog", "blog_site", "blog_files", "w2", "w1", blog_mb)


# Two applications in opposite roles. Either host has the memory for both, just enough, or too little.
FITTING, TIGHT, TOO_LARGE = _opposite_pairs(900, 900), _opposite_pairs(1400, 1950), _opposite_pairs(1800, 1800)


def address(host: str) -> str:
    """Return a host's mesh address."""
    return f"10.77.{(*WORKERS, BALANCER, *MANAGERS).index(host) + 1}.1"


def desired_hosts(balancer: bool) -> DesiredHosts:
    """Return the hosts as a deploy would publish them. Workers are listed even if they are not simulated."""
    roles = {"manager": MANAGERS, "worker": WORKERS, "loadbalancer": non_managers(False, balancer)}
    hosts = {
        name: ClusterHost(address=address(name), roles=(role,), allocatable_mb=WORKER_MB)
        for role, names in roles.items()
        for name in names
    }
    return DesiredHosts(range=RANGE, hosts=hosts)


def service(name: str, revision: int, kind: str = "http", **replicas: Any) -> ServiceSpec:
    """Return a service spec as a deploy would publish it."""
    return make_spec(
        name,
        revision=f"r{revision}",
        command=("/bin/run",),
        port=PORT,
        network=NetworkMode.CLUSTER,
        networks=(DEFAULT_NETWORK,),
        check=HealthCheck(kind=CheckKind(kind), path="/"),
        stop_timeout=1.0,
        replicas=Replicas(**replicas),
    )


def on_host_network(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, network=NetworkMode.HOST, networks=(), in_place=True)


def with_volume(spec: ServiceSpec, volume: str = VOLUME) -> ServiceSpec:
    return replace(spec, volumes=(VolumeMount(source=volume, target="/srv/data"),), in_place=True)


def with_release(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, release=("/bin/migrate",))


def as_job(spec: ServiceSpec) -> ServiceSpec:
    """Turn a service into a job that runs every minute."""
    return replace(spec, schedule=Schedule(text="* * * * *"))


def route(service: str) -> dict[str, Any]:
    """Return a service's route as a deploy would publish it."""
    return dict(to_data(make_route(service, domain=domain(service), timeout=10)))


def domain(service: str) -> str:
    return f"{service}.test"


def non_managers(workers: bool, balancer: bool) -> tuple[str, ...]:
    """Return the names of the hosts other than the managers."""
    return (*(WORKERS if workers else ()), *((BALANCER,) if balancer else ()))
