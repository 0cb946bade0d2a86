"""Faults of a host's disk, CPU, memory, clock, Docker engine and configuration.

All limits in these guarantees are estimates.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...config.model.cluster import Role
from ...facts.diagnostics import AGENT_EXPIRY_PREFIX
from ..limits import DrillGuarantee
from .model import ANY_TARGET, SINGLE_HOST, Fault, FaultArgument, SpecialCase, steady_after_undo

_CONSUL_CONFIG = "/etc/consul.d/consul.hcl"
_AGENT_CONFIG_ROLES: Mapping[str, Role] = {
    "/etc/nexus/worker.json": "worker",
    "/etc/nexus/orchestrator.json": "manager",
    "/etc/nexus/balancer.json": "loadbalancer",
}

# An agent reads its configuration only at startup, so the fault restarts it, and it fails to start until the undo.
_AGENT_CASES = tuple(
    SpecialCase(
        path.rpartition("/")[2].removesuffix(".json"),
        ("path", path),
        f"of {path}",
        DrillGuarantee(
            f"{effect}; the agent is running and the cluster is steady within 10 s of the undo", 10, failed_requests=0
        ),
        "unit_restarted",
        "steady_after",
    )
    for path, effect in (
        ("/etc/nexus/worker.json", "no service stops"),
        ("/etc/nexus/orchestrator.json", "a standby takes over and no service stops"),
        ("/etc/nexus/balancer.json", "requests are still served"),
    )
)

RESOURCE_FAULTS = (
    Fault(
        name="fill-disk",
        summary="Nearly fill a host's disk",
        description="Nearly fills the disk that holds /var/lib/nexus. Not supported in a container, whose disk is shared.",
        measures="Whether services keep running, and how quickly the cluster is steady once space is freed.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(FaultArgument("leave", "20", "space to leave free", low=1, high=1000000, unit="MB"),),
        capabilities=("fallocate",),
        losses=frozenset({"quorum"}),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),
        gameday_position=90,
    ),
    Fault(
        name="burn-cpu",
        summary="Saturate a host's CPUs",
        description="Saturates the CPUs of a host.",
        measures="Whether anything is wrongly marked as failed, and how quickly the cluster is steady afterwards.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(FaultArgument("cores", "all", "number of busy loops, where all means one per core", ("all",), 1, 256),),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),
        gameday_position=70,
    ),
    Fault(
        name="eat-memory",
        summary="Consume a host's memory",
        description="Consumes memory on a host, always leaving 64 MB free.",
        measures="Whether anything is killed or marked as failed, and how quickly the cluster is steady afterwards.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(FaultArgument("mb", "256", "memory to consume", low=1, high=1000000, unit="MB"),),
        capabilities=("python3",),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),
        gameday_position=80,
    ),
    Fault(
        name="skew-clock",
        summary="Move a host's clock",
        description="Moves a host's clock forward or back. Not supported in a container, whose clock is shared.",
        measures="The impact on leases, certificates and services, and how quickly the cluster is steady afterwards.",
        target_kinds=SINGLE_HOST,
        default_target="one",
        arguments=(FaultArgument("seconds", "60", "clock offset, negative to move it back", (), -86400, 86400, "seconds"),),
        capabilities=("clock",),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),
        gameday_position=100,
    ),
    Fault(
        name="stop-docker",
        summary="Stop Docker on a worker",
        description="Stops Docker and its socket on a worker that runs a containerized service. All containers there stop.",
        measures="How quickly its containers restart and pass their checks.",
        target_kinds=("service",),
        default_target="service:NAME",
        containers_only=True,
        stops_containers=True,
        capabilities=("docker",),
        role="worker",
        unit="nexus-svc-{instance}.service",
        losses=frozenset({"instances"}),
        recovers_in_place=True,
        ttl=120,
        detection="unit_restarted",
        recovery="steady",
        guarantee=DrillGuarantee("containerized services are restarted and passing within 30 s", 30),
        gameday_position=130,
    ),
    Fault(
        name="corrupt-config",
        summary="Corrupt a configuration file",
        description="Corrupts a configuration file and makes its program read it: Consul reloads, and an agent restarts.",
        measures="Whether Consul and services keep running, and how quickly the cluster is steady after the undo.",
        target_kinds=SINGLE_HOST,
        default_target="one",
        arguments=(FaultArgument("path", _CONSUL_CONFIG, "file to corrupt", (_CONSUL_CONFIG, *_AGENT_CONFIG_ROLES)),),
        role_by_value=_AGENT_CONFIG_ROLES,
        file="{path}",
        unit="consul.service",
        ttl=120,
        unit_by_value={
            path: f"nexus-{path.rpartition('/')[2].removesuffix('.json')}.service" for path in _AGENT_CONFIG_ROLES
        },
        detection="config_differs",
        recovery="steady_after",
        guarantee=DrillGuarantee(
            "Consul rejects the file without restarting; the cluster is steady within 10 s of the undo",
            10,
            failed_requests=0,
        ),
        special_cases=_AGENT_CASES,
        gameday_position=60,
    ),
    Fault(
        name="expire-certificate",
        summary="Install a Consul certificate that expires soon",
        description="Replaces a host's Consul certificate on disk with one that expires soon. Consul does not reload it.",
        measures="Whether inv doctor reports it.",
        target_kinds=SINGLE_HOST,
        default_target="one",
        arguments=(FaultArgument("days", "10", "time until it expires", low=1, high=59, unit="days"),),
        commands=(("-doctor",),),
        expected_output=AGENT_EXPIRY_PREFIX,
        unit="consul.service",
        ttl=60,
        hold=1,
        detection="none",
        recovery="steady_after",
        guarantee=DrillGuarantee(
            "inv doctor reports it; the cluster is steady within 10 s of the undo", 10, failed_requests=0
        ),
        gameday_position=65,
    ),
)
