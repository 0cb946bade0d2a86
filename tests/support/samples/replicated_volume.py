"""The specs of a database `db` whose members replicate the volume `data`."""

from __future__ import annotations

from fabfile.config.model.postgres import ENGINE, Layout, apply_layout
from nexus_agents.protocol.spec import Group, Replicas, ServiceSpec, VolumeMount
from tests.support.messages import make_spec

GENERATION = 100


def database_specs(*hosts: str) -> dict[str, ServiceSpec]:
    """Return the proxy, and a member for each host. An empty name is a vacancy."""
    specs = [make_spec("db", image="pg", engine=ENGINE, group=Group(name="db"), replicas=Replicas(all=True))]
    for number in range(1, len(hosts) + 1):
        group, volumes = Group(name="db", member=number), (VolumeMount(source="data", target="/data"),)
        specs.append(make_spec(f"db-{number}", image="pg", engine=ENGINE, group=group, volumes=volumes))
    return {spec.name: apply_layout(spec, Layout(GENERATION, hosts)) for spec in specs}
