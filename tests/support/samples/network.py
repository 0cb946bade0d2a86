"""The KV values of a healthy cluster in which w1 and w2 run several instances of `web`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.network import (
    ClusterHost,
    DesiredHosts,
    Endpoint,
    HostHealth,
    InstanceHealth,
    NetworkTable,
    ServiceEntry,
    TableVersion,
)
from nexus_agents.protocol.reports import WorkerReport
from nexus_agents.protocol.spec import DesiredServices, NetworkMode, PortMapping, Replicas
from tests.support.messages import make_instance_report, make_spec

VERSION = TableVersion(epoch=3, serial=7)
REPORTED_AT = 1000.5
SERVICE_ADDRESS = "198.19.15.9"
HOSTS = DesiredHosts(
    range="198.19.0.0/20",
    hosts={
        name: ClusterHost(address=f"198.19.{subnet}.1", roles=(role,))
        for subnet, (name, role) in enumerate({"w1": "worker", "w2": "worker", "lb1": "loadbalancer"}.items(), 1)
    },
)


def cluster_values(per_host: int = 2) -> dict[str, Any]:
    """Return the messages by key. Port 80 of `web` leads to 8080, and it has the alias `www`."""
    web = make_spec(revision="r1", network=NetworkMode.CLUSTER, replicas=Replicas(min=2 * per_host, max=2 * per_host))
    values: dict[str, Any] = {keys.DESIRED_HOSTS: HOSTS, keys.DESIRED_SERVICES: DesiredServices(services={"web": web})}
    endpoints, ports = list[Endpoint](), (PortMapping(host=80, container=8080),)
    for host in ("w1", "w2"):
        addresses = HOSTS.hosts[host].instance_addresses()[:per_host]
        instances = [(naming.instance_name("web", slot), address) for slot, address in enumerate(addresses, 1)]
        endpoints += [Endpoint(host=host, instance=n, revision="r1", address=a, port=80, ports=ports) for n, a in instances]
        values[keys.ASSIGNMENTS.of(host)] = Assignment(
            epoch=3, services={n: replace(web, slot=naming.slot_of(n), address=a) for n, a in instances}
        )
        values[keys.REPORTS.of(host)] = WorkerReport(
            at=REPORTED_AT, services={n: make_instance_report(address=a, passing=True) for n, a in instances}
        )
        values[keys.INSTANCE_HEALTH.of(host)] = HostHealth(
            instances={n: InstanceHealth(revision="r1", address=a, passing=True) for n, a in instances}
        )
    entry = ServiceEntry(address=SERVICE_ADDRESS, aliases=("www",), endpoints=tuple(endpoints))
    values[keys.NETWORK_TABLE] = NetworkTable(version=VERSION, hosts=HOSTS.hosts, services={"web": entry})
    return values | {
        keys.CONFIRMATIONS.of(n, agent): VERSION for n, h in HOSTS.hosts.items() for agent in h.confirming_agents
    }
