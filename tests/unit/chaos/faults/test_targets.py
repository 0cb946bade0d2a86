"""Resolution of a drill's target specification to hosts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from fabfile.chaos.faults.catalog import GAMEDAY_FAULTS
from fabfile.chaos.faults.targets import Target, affects_managers, peer_addresses, resolve_target
from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Cluster, Role
from fabfile.health.services import ServicesHealth
from fabfile.session.facts.addresses import HostAddress
from tests.support.samples.cluster import make_cluster
from tests.support.samples.drill_cluster import ALIVE, CLUSTER, HEALTHY, service, services_health


def target_of(
    fault: str,
    spec: str,
    *,
    cluster: Cluster = CLUSTER,
    health: ServicesHealth = HEALTHY,
    raft_leader: str | None = "m2",
    alive: Mapping[str, bool] = ALIVE,
    role: Role | None = None,
    stateful: tuple[str, ...] = (),
) -> Target:
    return resolve_target(GAMEDAY_FAULTS[fault], spec, cluster, health, raft_leader, alive, role, stateful)


def error_message(fault: str, spec: str, **overrides: object) -> str:
    with pytest.raises(InputError) as raised:
        target_of(fault, spec, **overrides)  # type: ignore[arg-type]
    assert raised.value.hint.startswith(f"valid targets for {fault}: ")
    return raised.value.message


@pytest.mark.parametrize(
    ("fault", "spec", "hosts", "name", "text"),
    [
        ("stop-host", "w1", ("w1",), None, "w1"),
        ("stop-host", "one", ("w2",), None, "w2, worker, running 2 instances"),
        ("stop-host", "primary", ("m1",), None, "m1, the primary"),
        ("stop-host", "raft-leader", ("m2",), None, "m2, the Raft leader"),
        ("stop-host", "minority", ("m1",), None, "m1: 1 of 3 managers"),
        ("stop-host", "majority", ("m1", "m2"), None, "m1, m2: 2 of 3 managers"),
        ("stop-host", "minority:worker", ("w2",), None, "w2: 1 of 3 workers"),
        ("stop-host", "majority:workers", ("w1", "w2"), None, "w1, w2: 2 of 3 workers"),
        ("stop-host", "two", ("w1", "w2"), None, "w1, w2: 2 of 3 workers"),
        ("stop-host", "two:manager", ("m1", "m2"), None, "m1, m2: 2 of 3 managers"),
        ("stop-host", "service:web", ("w2",), "web", "w2, where web runs"),
        ("stop-host", "service:web@m1", ("m1",), "web", "m1, where web runs"),
        ("kill-service", "one", ("w2",), "web", "web on w2, one of 3 passing instances"),
        ("kill-service", "service:api", ("w2",), "api", "api on w2, its only passing instance"),
        ("kill-service", "w1", ("w1",), "web", "web on w1, one of 3 passing instances"),
        ("kill-primary", "primary", ("m1",), None, "m1, the primary"),
        ("kill-balancer", "one", ("lb1",), None, "lb1, loadbalancer, running 0 instances"),
    ],
)
def test_target_resolves_to_hosts_and_description(
    fault: str, spec: str, hosts: tuple[str, ...], name: str | None, text: str
) -> None:
    assert target_of(fault, spec) == Target(hosts, name, text)


def test_label_target_selects_all_hosts_with_label() -> None:
    racks = {"w1": "a", "w2": "b", "lb1": "a"}
    hosts = tuple(replace(h, labels={"rack": racks[h.name]} if h.name in racks else {}) for h in CLUSTER.hosts)
    cluster = replace(CLUSTER, hosts=hosts)
    assert target_of("stop-host", "label:rack=a", cluster=cluster) == Target(
        ("w1", "lb1"), None, "w1, lb1: all hosts with rack=a"
    )
    assert "did you mean rack=a or rack=b?" in error_message("stop-host", "label:rack=c", cluster=cluster)
    assert "lb1 is already down" in error_message(
        "stop-host", "label:rack=a", cluster=cluster, alive={**ALIVE, "lb1": False}
    )


@pytest.mark.parametrize(
    ("fault", "spec", "message"),
    [
        ("stop-host", "w9", "unknown host or target keyword; did you mean w1 or w2?"),
        ("stop-host", "primry", "did you mean primary?"),
        ("stop-host", "", "unknown host or target keyword"),
        ("stop-host", "service:", "unknown host or target keyword"),
        ("stop-host", "service:wep", "service not found; did you mean web?"),
        ("stop-host", "service:api@w1", "api has no passing instance on w1; it is passing on w2"),
        ("stop-host", "minority:wroker", "wroker is not a role; did you mean worker?"),
        ("stop-host", "minority:loadbalancer", "cannot form a minority from 1 loadbalancers"),
        ("stop-host", "two:loadbalancer", "there are fewer than two loadbalancers"),
        ("stop-host", "label:rack=a", "no host has that label; known labels: none"),
        ("kill-service", "label:rack=a", "is not a valid target for kill-service"),
        ("kill-primary", "w1", "is not a valid target for kill-primary"),
        ("kill-service", "majority", "is not a valid target for kill-service"),
        ("kill-service", "m2", "no service has a passing instance on m2"),
        ("kill-balancer", "w1", "w1 is not a loadbalancer, which kill-balancer requires"),
    ],
)
def test_invalid_target_is_rejected_with_reason(fault: str, spec: str, message: str) -> None:
    assert message in error_message(fault, spec)


def test_hint_lists_only_live_hosts_with_required_role() -> None:
    with pytest.raises(InputError) as raised:
        target_of("kill-agent", "w9", role="worker", alive={**ALIVE, "w1": False})
    assert raised.value.hint.endswith("service:NAME[@HOST]; eligible hosts: m1, w2")


def test_dead_host_is_rejected_by_name_and_skipped_by_keyword() -> None:
    """Without liveness data, every host is assumed to be alive."""
    alive = {**ALIVE, "w2": False}
    assert "w2 is already down according to Consul" in error_message("stop-host", "w2", alive=alive)
    assert target_of("stop-host", "one", alive=alive).hosts == ("w1",)
    assert target_of("stop-host", "service:web", alive=alive).hosts == ("w1",)
    assert target_of("stop-host", "w2", alive={}).hosts == ("w2",)
    assert "w2 is already down" in error_message("kill-service", "w2", alive=alive)
    assert "is already down" in error_message("stop-host", "majority", alive={"m1": True})


@pytest.mark.parametrize(("spec", "title"), [("primary", "primary"), ("raft-leader", "Raft leader")])
def test_missing_or_unknown_primary_or_leader_is_rejected(spec: str, title: str) -> None:
    no_primary = services_health(primary=None)
    assert f"there is currently no {title}" in error_message("stop-host", spec, health=no_primary, raft_leader=None)
    message = error_message("stop-host", spec, health=services_health(primary="x"), raft_leader="x")
    assert f"the {title} is x, which is not in the inventory" in message


def test_target_one_avoids_managers_primary_and_leader() -> None:
    """Plain workers come first, then managers that are neither primary nor Raft leader. Inventory order breaks ties."""
    assert target_of("kill-agent", "one", role="worker").hosts == ("w2",)
    assert target_of("kill-agent", "one", role="manager").hosts == ("m3",)
    assert target_of("kill-agent", "one", role="loadbalancer").hosts == ("lb1",)
    assert target_of("stop-host", "one", health=services_health()).hosts == ("w1",)
    alone = make_cluster(m1="manager worker")
    assert target_of("stop-host", "one", cluster=alone, alive={"m1": True}).hosts == ("m1",)
    assert "no worker is alive" in error_message("kill-agent", "one", role="worker", alive=dict.fromkeys(ALIVE, False))


def test_target_one_avoids_hosts_of_stateful_services() -> None:
    """Those services cannot move. A fault that stops nothing may still choose their host."""
    assert target_of("stop-host", "one", stateful=("api",)).hosts == ("w1",)
    assert target_of("stop-host", "service:web", stateful=("api",)).hosts == ("w1",)
    assert target_of("stop-host", "w2", stateful=("api",)).hosts == ("w2",)
    assert target_of("burn-cpu", "one", stateful=("api",)).hosts == ("w2",)


def test_failing_instance_is_not_a_target() -> None:
    degraded = services_health(service("web", 2, "-w1", "w2"))
    assert target_of("kill-service", "service:web", health=degraded).hosts == ("w2",)
    assert "web has no passing instance on w1; it is passing on w2" in error_message(
        "kill-service", "service:web@w1", health=degraded
    )
    assert "it is not passing on any host" in error_message(
        "kill-service", "service:web", health=services_health(service("web", 1, "-w1"))
    )
    assert "no service has a passing instance" in error_message("kill-service", "one", health=services_health())


@pytest.mark.parametrize(("managers", "minority", "majority"), [(1, 0, 1), (2, 0, 2), (3, 1, 2), (4, 1, 3), (5, 2, 3)])
def test_minority_keeps_quorum_and_majority_loses_it(managers: int, minority: int, majority: int) -> None:
    """Both groups include the primary and, if large enough, the Raft leader."""
    names = [f"m{n}" for n in range(1, managers + 1)]
    cluster = make_cluster(**dict.fromkeys(names, "manager"))
    health, leader = services_health(primary=names[-1]), names[len(names) // 2]
    options = {"cluster": cluster, "health": health, "raft_leader": leader, "alive": {}}
    assert len(target_of("stop-host", "majority", **options).hosts) == majority  # type: ignore[arg-type]
    assert names[-1] in target_of("stop-host", "majority", **options).hosts  # type: ignore[arg-type]
    if not minority:
        assert f"cannot form a minority from {managers} managers" in error_message("stop-host", "minority", **options)
        return
    hosts = target_of("stop-host", "minority", **options).hosts  # type: ignore[arg-type]
    assert len(hosts) == minority
    assert names[-1] in hosts
    assert minority < 2 or leader in hosts


def test_target_does_not_depend_on_service_or_instance_order() -> None:
    reordered = replace(
        HEALTHY, services=tuple(reversed([replace(s, instances=s.instances[::-1]) for s in HEALTHY.services]))
    )
    for fault in GAMEDAY_FAULTS.values():
        spec = fault.default_target.replace("NAME", "web")
        assert target_of(fault.name, spec) == target_of(fault.name, spec, health=reordered)


ADDRESSES = {
    "m1": HostAddress("10.0.0.1", "203.0.113.1", "10.77.1.1"),
    "m2": HostAddress("10.0.0.2", "10.0.0.2", "10.77.2.1"),
    "m3": HostAddress("0.0.0.0", "10.0.0.3", "10.77.3.1"),
    "w1": HostAddress("10.0.0.4", "10.0.0.4", "10.77.4.1"),
    "w2": HostAddress("10.0.0.5", "10.0.0.5", "10.77.5.1"),
    "lb1": HostAddress("10.0.0.6", "10.0.0.6", "10.77.6.1"),
}


def peers(fault: str, host: str, spec: str) -> tuple[str, ...]:
    """Return the addresses from which `fault` on the target `spec` separates `host`."""
    return peer_addresses(GAMEDAY_FAULTS[fault], host, target_of(fault, spec), CLUSTER, ADDRESSES)


def test_partition_separates_targets_only_from_other_hosts() -> None:
    assert peers("partition", "m2", "majority") == ("10.77.3.0/24", "10.77.4.0/24", "10.77.5.0/24", "10.77.6.0/24")
    assert peers("partition", "w1", "w1")[:3] == ("10.77.1.0/24", "10.77.2.0/24", "10.77.3.0/24")


def test_packet_loss_also_applies_between_targets() -> None:
    assert "10.77.2.0/24" in peers("packet-loss", "m1", "majority")
    assert "10.77.1.0/24" not in peers("packet-loss", "m1", "majority")
    assert peers("kill-consul", "m1", "majority") == ()


def test_host_fault_affects_managers_but_service_fault_does_not() -> None:
    assert affects_managers(GAMEDAY_FAULTS["burn-cpu"], target_of("burn-cpu", "m1"), CLUSTER)
    assert not affects_managers(GAMEDAY_FAULTS["burn-cpu"], target_of("burn-cpu", "w1"), CLUSTER)
    assert not affects_managers(GAMEDAY_FAULTS["kill-service"], target_of("kill-service", "service:web@m1"), CLUSTER)


def test_hint_for_unknown_service_lists_services_instead_of_hosts() -> None:
    with pytest.raises(InputError, match="service not found") as raised:
        target_of("kill-service", "service:nope")
    assert raised.value.hint.endswith(f"; services: {', '.join(s.name for s in HEALTHY.services)}")
    assert "eligible hosts" not in raised.value.hint
