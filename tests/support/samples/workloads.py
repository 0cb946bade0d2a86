"""One large arm64 worker and two small amd64 workers, with services placed on them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fabfile.config.placement.capacity import Workload
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import Group, NetworkMode, Replicas, ServiceSpec, VolumeMount

HOSTS = {
    name: ClusterHost(address=f"198.19.{number}.1", roles=("worker",), architecture=architecture, allocatable_mb=size)
    for number, (name, architecture, size) in enumerate([("big", "arm64", 8000), ("s1", "amd64", 500), ("s2", "amd64", 500)])
}


def sized(name: str, memory_mb: int, count: int = 1, **fields: Any) -> ServiceSpec:
    replicas = Replicas(min=count, max=count)
    spec = ServiceSpec(name=name, revision="", command=("/bin/app",), network=NetworkMode.CLUSTER, replicas=replicas)
    return replace(spec, memory_mb=memory_mb, **fields).with_computed_revision()


def running(*specs: ServiceSpec, **fields: Any) -> Workload:
    """Return the workload once the services are placed."""
    workload = replace(Workload(hosts=HOSTS, specs={spec.name: spec for spec in specs}), **fields)
    return replace(workload, assignments=workload.forecast().assignments)


SERVERS = {name: replace(host, roles=("manager", "worker", "loadbalancer")) for name, host in HOSTS.items()}
DATABASE = (
    sized("db", 10, replicas=Replicas(all=True), group=Group(name="db"), engine="postgres"),
    *(
        sized(
            f"db-{number}",
            10,
            group=Group(name="db", member=number),
            engine="postgres",
            labels={"host": host},
            volumes=(VolumeMount(source=f"db-{number}", target="/data"),),
        )
        for number, host in enumerate(HOSTS, 1)
    ),
)
