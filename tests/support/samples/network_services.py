"""Two hosts of a cluster network, and a service on it."""

from __future__ import annotations

from typing import Any

from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.spec import NetworkMode, Replicas, ServiceSpec
from tests.support.messages import make_spec

HOSTS = DesiredHosts(
    range="198.19.0.0/20",
    hosts={
        "m1": ClusterHost(address="198.19.1.1", roles=("manager", "worker")),
        "lb": ClusterHost(address="198.19.2.1", roles=("loadbalancer",)),
    },
)


def service(name: str, count: int = 1, **fields: Any) -> ServiceSpec:
    defaults = {"network": NetworkMode.CLUSTER, "networks": ("default",), "port": 80}
    return make_spec(name, replicas=Replicas(min=count, max=count), **defaults | fields)
