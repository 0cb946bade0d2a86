"""Several instances per host: their health, the wait for routing, and how commands list and choose them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import chain, repeat
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.errors import InputError
from fabfile.health import wait
from fabfile.health.services import ServicesHealth
from fabfile.health.services_parser import parse_services_health
from fabfile.health.usage import sum_usage
from fabfile.health.views import print_instance_table, print_service_table
from fabfile.operations.services.commands import _select_instance
from nexus_agents.alerts.cluster_state import _KV_PREFIXES, read_cluster_state, service_verdicts
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.hosts import HostRequestStatus
from nexus_agents.protocol.monitoring import InstanceStats
from nexus_agents.protocol.network import HostHealth, TableVersion
from nexus_agents.protocol.reports import InstanceState, RecentRestarts, WorkerReport
from nexus_agents.protocol.service_health import Availability, ServiceVerdict
from nexus_agents.protocol.spec import DesiredServices, Replicas
from tests.support.consul.kv_entries import entry, to_api
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.network import REPORTED_AT, SERVICE_ADDRESS, VERSION, cluster_values
from tests.unit.health.test_services import checks

ALIVE = "@w1 @w2 @lb1"
BALANCER = keys.CONFIRMATIONS.of("lb1", "balancer")
CRASH_LOOP = RecentRestarts(count=3, crash_loop=True)
ON_EVERY_WORKER: dict[str, Any] = {
    keys.DESIRED_SERVICES: DesiredServices(services={"web": make_spec(replicas=Replicas(all=True))})
}
UNASSIGNED = {keys.ASSIGNMENTS.of(host): Assignment(epoch=1, services={}) for host in ("w1", "w2")}


def read(changes: Mapping[str, Any] | None = None, health: str = ALIVE, per_host: int = 2) -> ServicesHealth:
    values = {**cluster_values(per_host), **(changes or {})}
    return parse_services_health(kv_view([entry(key, value) for key, value in values.items()]), checks(health))


def alert_verdict(changes: dict[str, Any], health: str) -> ServiceVerdict:
    """Evaluate the cluster of `read` as the alert agent does."""
    results = [{"KV": to_api(entry(k, v))} for k, v in (cluster_values() | changes).items() if k.startswith(_KV_PREFIXES)]
    consul = Mock(put=lambda *_: {"Results": results}, get=lambda _: (1, checks(health)))
    return service_verdicts(read_cluster_state(consul, None))["web"]


def shortfall(count: int) -> dict[str, HostRequestStatus]:
    return {keys.HOST_REQUEST_STATUS: HostRequestStatus(missing_replicas={"web": count})}


def reporting(name: str, **fields: Any) -> dict[str, WorkerReport]:
    """Change or add one instance in the report of w1."""
    report = cluster_values()[keys.REPORTS.of("w1")]
    instance = replace(report.services.get(name, report.services["web"]), **fields)
    return {keys.REPORTS.of("w1"): replace(report, services={**report.services, name: instance})}


@pytest.mark.parametrize(
    ("changes", "health", "passing"),
    [
        pytest.param({}, ALIVE, "w1 w1/2 w2 w2/2", id="healthy"),
        pytest.param({}, f"{ALIVE} web@w1!critical", "w1 w1/2 w2 w2/2", id="forged failing check"),
        pytest.param(reporting("web", passing=None), f"{ALIVE} web@w1", "w1/2 w2 w2/2", id="forged passing check"),
        pytest.param(reporting("web.2", passing=False), ALIVE, "w1 w2 w2/2", id="failing"),
        pytest.param(reporting("web.2", state=InstanceState.STOPPING), ALIVE, "w1 w2 w2/2", id="stopping"),
        pytest.param(reporting("web.2", recent_restarts=CRASH_LOOP), ALIVE, "w1 w2 w2/2", id="between crashes"),
        pytest.param(reporting("web.3"), ALIVE, "w1 w1/2 w2 w2/2", id="unassigned"),
        pytest.param({}, "@w1!critical @w2", "w2 w2/2", id="host down"),
        pytest.param({keys.STALE_REPORTS: {"w1": REPORTED_AT}}, ALIVE, "w2 w2/2", id="stale"),
        pytest.param({keys.STALE_REPORTS: {"w1": REPORTED_AT - 1}}, ALIVE, "w1 w1/2 w2 w2/2", id="renewed"),
    ],
)
def test_status_and_alerts_count_the_same_instances(changes: dict[str, Any], health: str, passing: str) -> None:
    [web] = read(changes, health).services
    assert [i.place for i in web.instances if i.passing] == passing.split()
    assert alert_verdict(changes, health) == web.verdict


@pytest.mark.parametrize(
    ("changes", "health", "expected", "availability"),
    [
        pytest.param({}, "@w1", 4, Availability.DEGRADED, id="host down"),
        pytest.param({keys.REPLICA_COUNTS: {"web": 9}}, ALIVE, 4, Availability.HEALTHY, id="no longer autoscaled"),
        pytest.param(shortfall(2), "@w1", 2, Availability.HEALTHY, id="drained"),
        pytest.param(shortfall(9), "", 0, Availability.STOPPED, id="shortfall above desired"),
        pytest.param(shortfall(-1), ALIVE, 4, Availability.HEALTHY, id="negative shortfall"),
        pytest.param(ON_EVERY_WORKER, "@w1", 2, Availability.HEALTHY, id="all, host down"),
        pytest.param(ON_EVERY_WORKER, "", 4, Availability.DOWN, id="all, every host down"),
        pytest.param(ON_EVERY_WORKER | UNASSIGNED, ALIVE, 1, Availability.DOWN, id="all, unassigned"),
        pytest.param(
            ON_EVERY_WORKER | UNASSIGNED | {keys.DRAINS.of("w1"): {}}, ALIVE, 0, Availability.STOPPED, id="all, drained"
        ),
    ],
)
def test_status_and_alerts_expect_the_same_instances(
    changes: dict[str, Any], health: str, expected: int, availability: Availability
) -> None:
    [web] = read(changes, health).services
    assert (web.expected, web.verdict.availability) == (expected, availability)
    assert alert_verdict(changes, health) == web.verdict


def test_addresses_come_from_the_primary() -> None:
    [web] = read(reporting("web.2", address="198.19.2.2")).services
    second = web.json()["instances"][1]
    assert (web.json()["address"], second["instance"], second["address"]) == (SERVICE_ADDRESS, "web.2", "198.19.1.3")
    assert not web.is_converged


def test_drain_lists_services_and_not_instances() -> None:
    assert [service.name for service in read({keys.DRAINS.of("w1"): {}}).drained[0].remaining] == ["web"]


@pytest.mark.parametrize("columns", [80, 120])
def test_hundred_instances_take_one_row(
    columns: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    health = read({keys.STALE_REPORTS: {"w2": REPORTED_AT}}, per_host=50)
    stats = InstanceStats(up=True, restarts=0, cpu_percent=40.2, memory_bytes=100e6)
    print_service_table(health, sum_usage(health, [{"web": stats, "web.2": stats, "other": stats}, {"web": stats}]))
    assert [row.split() for row in capsys.readouterr().out.splitlines()[2:]] == [
        ["web", "100", "50", "121%", "300", "MB", "w1(50)", "w2:unknown(50)"]
    ]
    assert [note.places for note in health.services[0].notes()] == ["w2, w2/2, w2/3 and 47 more"]
    print_instance_table(health.services[0])
    assert capsys.readouterr().out.splitlines()[-1].split() == ["w2/50", "web.50", "198.19.2.51", "unknown", "no"]


def serve(monkeypatch: pytest.MonkeyPatch, *readings: ServicesHealth) -> Mock:
    """Make the waits see these readings on a fake clock, the last one forever."""
    slept, fetch = list[float](), Mock(side_effect=chain(readings, repeat(readings[-1])))
    monkeypatch.setattr(wait, "time", Mock(monotonic=lambda: sum(slept), sleep=slept.append))
    monkeypatch.setattr(wait, "fetch_services_health", fetch)
    return fetch


@pytest.mark.parametrize(
    ("changes", "awaited"),
    [
        ({BALANCER: replace(VERSION, serial=1)}, "nexus-balancer on lb1"),
        ({BALANCER: TableVersion(epoch=99)}, "nexus-balancer on lb1"),
        ({keys.CONFIRMATIONS.of("w2", "router"): None}, "nexus-router on w2"),
        ({keys.INSTANCE_HEALTH.of("w1"): HostHealth()}, "nexus-worker on w1"),
    ],
)
def test_wait_needs_routing(monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], awaited: str) -> None:
    messages: list[str] = []
    serve(monkeypatch, read(changes))
    assert not wait.wait_until_converged(Mock(), None, 60, messages.append, lambda _: True)
    assert awaited in messages[-1]
    serve(monkeypatch, read(changes), read())
    assert wait.wait_until_converged(Mock(), None, 60, messages.append, lambda _: True)


def test_wait_ignores_dead_hosts_and_later_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    later = replace(cluster_values()[keys.NETWORK_TABLE], version=TableVersion(epoch=99))
    for second in (read({BALANCER: None}, "@w1 @w2"), read({keys.NETWORK_TABLE: later})):
        serve(monkeypatch, read({BALANCER: None}), second)
        assert wait.wait_until_converged(Mock(), None, 60, lambda _: None, lambda _: True)


def test_restart_waits_for_its_own_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch = serve(
        monkeypatch, read(reporting("web.2", passing=False)), read({keys.INSTANCE_HEALTH.of("w1"): HostHealth()}), read()
    )
    remote = Mock(run=Mock(return_value=Mock(code=0)))
    wait.restart_instance(Mock(__getitem__=lambda *_: remote), "web", read().services[0].instances[1], 60)
    assert (remote.run.call_args.args[0][-1], fetch.call_count) == ("web.2", 3)


def test_exec_prefers_a_healthy_instance_unless_a_slot_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "fabfile.operations.services.commands.fetch_services_health", lambda _: read(reporting("web", passing=False))
    )
    chosen = [_select_instance(Mock(), "web", place, needs_instance=True)[:2] for place in ("", "w1", "w1/1", "w2/2")]
    assert chosen == [("w1", 2), ("w1", 2), ("w1", 1), ("w2", 2)]
    for place in ("w1/3", "w1/", "w1/x", "/2", "lb1"):
        with pytest.raises(InputError, match=place):
            _select_instance(Mock(), "web", place, needs_instance=True)


def test_balancer_need_not_confirm_before_services_are_published() -> None:
    entries = [entry(key, value) for key, value in cluster_values().items() if key not in (BALANCER, keys.DESIRED_SERVICES)]
    assert parse_services_health(kv_view(entries), checks(ALIVE)).network.unconfirmed() == []
