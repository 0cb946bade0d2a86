"""Tests for the order and the safety checks of `host.restart`."""

from __future__ import annotations

import pytest

from fabfile.common.refusals import Refusal
from fabfile.operations.hosts.maintenance.checks import (
    check_restart_quorum,
    is_managed_unit,
    refuse_instance_unit,
    refuse_multiple_engine_restarts,
    restart_order,
)
from fabfile.session.consul_client.quorum import Quorum
from tests.support.refusals import refused
from tests.support.samples.cluster import make_cluster

CLUSTER = make_cluster(lb1="loadbalancer", w1="worker", m1="manager worker", m2="manager", m3="manager loadbalancer")


@pytest.mark.parametrize(
    ("last", "order"),
    [
        (None, "m1 m2 m3 w1 lb1"),
        ("m1", "m2 m3 m1 w1 lb1"),
        ("m2", "m1 m3 m2 w1 lb1"),
        ("w1", "m1 m2 m3 w1 lb1"),
    ],
)
def test_leader_is_last_manager_and_balancers_come_last(last: str | None, order: str) -> None:
    assert [host.name for host in restart_order(CLUSTER.hosts, last)] == order.split()


def quorum(healthy: str, **unhealthy: str) -> Quorum:
    return Quorum(frozenset(healthy.split()), unhealthy)


@pytest.mark.parametrize(
    ("state", "name"),
    [
        (quorum("m1 m2 m3"), "m1"),
        (quorum("m1 m2", m3="is unreachable from its peers"), "m3"),  # the restart may fix it
        (quorum("m1 m2", m3="is unreachable from its peers"), "w1"),
        (quorum("m1 m2 m3 m4", m5="has not caught up yet"), "m1"),
        (quorum("m1"), "m1"),
        (quorum("m1 m2"), "m1"),  # with so few managers, an outage is unavoidable
        (None, "m1"),  # there is no leader to lose
    ],
)
def test_restart_that_does_not_endanger_quorum_is_allowed(state: Quorum | None, name: str) -> None:
    check_restart_quorum(state, name)


def test_restart_of_server_needed_for_quorum_is_refused() -> None:
    """The error names the unhealthy server, and the hint shows how to bypass the check."""
    with refused(Refusal.QUORUM_AT_RISK, naming=("m1", "m3 is unreachable from its peers")) as caught:
        check_restart_quorum(quorum("m1 m2", m3="is unreachable from its peers"), "m1")
    assert caught.value.hint.endswith("inv host.exec m1 -- systemctl restart consul")


def test_service_instance_unit_is_refused_with_hint() -> None:
    """`service.restart` removes the instance from the load balancers first."""
    with refused(Refusal.INVALID_ARGUMENT) as caught:
        refuse_instance_unit("nexus-svc-web.service")
    assert caught.value.hint == "inv service.restart web"
    refuse_instance_unit("nexus-worker.service")


def test_engine_restart_on_multiple_workers_is_refused() -> None:
    """Containers become ready later than their engine, so all replicas of a service could be down at once."""
    for unit in ("docker.service", "docker.socket", "containerd.service"):
        with refused(Refusal.OUTAGE_RISK, naming="2 workers") as caught:
            refuse_multiple_engine_restarts(unit, CLUSTER.hosts)
        assert caught.value.hint.startswith(f"inv host.restart w1 --unit {unit.removesuffix('.service')}; ")
        refuse_multiple_engine_restarts(unit, [h for h in CLUSTER.hosts if h.name != "w1"])
    refuse_multiple_engine_restarts("cron.service", CLUSTER.hosts)


def test_managed_units_are_those_installed_by_deploy() -> None:
    assert all(map(is_managed_unit, ("consul.service", "caddy.service", "nexus-worker.service", "nexus-firewall.service")))
    assert not any(map(is_managed_unit, ("docker.service", "nexus-pull-web.service", "ssh.service")))


def test_second_instance_on_a_host_is_restarted_by_its_services_name() -> None:
    with refused(Refusal.INVALID_ARGUMENT) as caught:
        refuse_instance_unit("nexus-svc-web.2.service")
    assert caught.value.hint == "inv service.restart web"
