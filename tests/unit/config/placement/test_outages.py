"""Tests for the prediction of what stops if a host fails."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.config.placement.capacity import Workload
from fabfile.config.placement.dependencies import find_dependencies
from fabfile.config.placement.outages import Cause, Effect, predict_outage, predict_outages
from nexus_agents.protocol import delivery
from nexus_agents.protocol.delivery_health import Gap
from nexus_agents.protocol.routes import ForwardAuth, Route
from nexus_agents.protocol.spec import Replicas, Schedule, VolumeMount
from tests.support.samples.workloads import DATABASE, HOSTS, SERVERS, running, sized

DATA = (VolumeMount(source="data", target="/data"),)
ROUTES = (Route(service="web", domain="a.test"),)


def cluster(*specs: Any, **fields: Any) -> Workload:
    return running(*specs, **{"hosts": SERVERS, **fields})


def on_big(*specs: Any, **fields: Any) -> Workload:
    """Return a workload whose instances all run on `big`."""
    return replace(cluster(*specs, dead=frozenset({"s1", "s2"})), **{"dead": frozenset(), **fields})


def without(workload: Workload, host: str = "big", gaps: tuple[Gap, ...] = ()) -> dict[str, tuple[Effect, Cause]]:
    outage = predict_outages(workload, gaps)[host]
    assert outage == predict_outage(workload, [host], gaps)
    return {impact.service: (impact.effect, impact.cause) for impact in outage.impacts}


@pytest.mark.parametrize("host", SERVERS)
def test_replicated_application_only_waits_for_its_database(host: str) -> None:
    workload = cluster(*DATABASE, sized("web", 10, 2, depends_on=("db",)), sized("docs", 10, 2), routes=ROUTES)
    assert without(workload, host) == {"db": (Effect.FAILOVER, Cause.ELECTION), "web": (Effect.FAILOVER, Cause.DEPENDENCY)}


@pytest.mark.parametrize("damage", [{"dead": frozenset({"s1"})}, {"unready": frozenset({("db-2", "s1")})}])
def test_database_needs_two_ready_members(damage: dict[str, Any]) -> None:
    assert without(replace(cluster(*DATABASE), **damage)) == {"db": (Effect.DOWN, Cause.MEMBERS)}


def test_volume_stops_its_dependents_even_in_a_cycle() -> None:
    specs = (
        sized("store", 10, volumes=DATA, env={"HOOK": "http://web/"}),
        sized("api", 10, 2, env={"STORE_HOST": "store"}),
        sized("web", 10, 2, depends_on=("api",)),
        sized("prune", 10, volumes=DATA, schedule=Schedule(text="daily")),
    )
    workload = cluster(*specs, volume_hosts={"data": "s1"})
    assert without(workload, "s1") == {
        **dict.fromkeys(("store", "prune"), (Effect.DOWN, Cause.VOLUME)),
        **dict.fromkeys(("api", "web"), (Effect.DOWN, Cause.DEPENDENCY)),
    }
    assert without(workload, "s2") == {}


@pytest.mark.parametrize(
    ("spec", "state", "expected"),
    [
        (sized("web", 10), {}, (Effect.FAILOVER, Cause.ONE_INSTANCE)),
        (sized("web", 10, 2), {}, (Effect.FAILOVER, Cause.ONE_HOST)),
        (sized("web", 10, in_place=True), {}, (Effect.FAILOVER, Cause.EXCLUSIVE)),
        (sized("web", 10, volumes=(replace(DATA[0], source="/srv/data"),)), {}, (Effect.FAILOVER, Cause.HOST_PATH)),
        (sized("web", 10), {"hosts": HOSTS | {"s1": SERVERS["s1"]}, "dead": frozenset({"s1"})}, (Effect.DOWN, Cause.QUORUM)),
        (sized("web", 10, image="redis:7"), {}, (Effect.FAILOVER, Cause.EXCLUSIVE)),
        (sized("web", 600, 2), {}, (Effect.DOWN, Cause.CAPACITY)),
        (sized("web", 10, architectures=("arm64",)), {}, (Effect.DOWN, Cause.CAPACITY)),
        (sized("web", 10, labels={"host": "big"}), {}, (Effect.DOWN, Cause.WORKER)),
        (sized("web", 10), {"drained": frozenset({"s1", "s2"})}, (Effect.DOWN, Cause.WORKER)),
        (sized("web", 10), {"paused": frozenset({"big"})}, (Effect.DOWN, Cause.PAUSED)),
        (sized("web", 10), {"dead": frozenset({"s1"})}, (Effect.DOWN, Cause.QUORUM)),
        (sized("web", 10), {"hosts": {"big": SERVERS["big"]}}, (Effect.DOWN, Cause.ONLY_HOST)),
        (sized("web", 10, volumes=DATA, engine="postgres"), {}, (Effect.DOWN, Cause.POSTGRES)),
        (sized("web", 10, volumes=DATA), {"stopped": frozenset({"web"})}, None),
    ],
)
def test_service_that_runs_only_on_the_failed_host(spec: Any, state: dict[str, Any], expected: object) -> None:
    assert without(on_big(spec, **state)).get("web") == expected


def test_surviving_replicas_keep_serving_unless_they_are_failing() -> None:
    assert without(cluster(sized("web", 300, 3))) == {"web": (Effect.DEGRADED, Cause.CAPACITY)}
    assert without(cluster(sized("web", 10, replicas=Replicas(all=True), volumes=DATA))) == {}
    failing = cluster(sized("web", 10, 3), unready=frozenset({("web", "s1"), ("web", "s2")}))
    assert without(failing) == {"web": (Effect.FAILOVER, Cause.ONE_HOST)}


def test_only_load_balancer_stops_routes_but_not_internal_clients() -> None:
    specs = sized("web", 10, 3), sized("client", 10, 3, depends_on=("web",))
    workload = cluster(*specs, hosts=HOSTS | {"big": SERVERS["big"]}, routes=ROUTES)
    assert without(workload) == {"web": (Effect.DOWN, Cause.BALANCER)}
    assert [host for host, outage in predict_outages(workload).items() if outage.loses_quorum] == ["big"]


def test_failover_needs_a_worker_with_the_version() -> None:
    image = delivery.Artifact(delivery.ArtifactKind.IMAGE, "shop:2", "id", service="another")
    gaps = tuple(
        Gap(host=host, artifact=image, is_current=True, is_tolerated=False, cause=delivery.Cause.DISK_FULL, detail="")
        for host in ("s1", "s2")
    )
    workload = on_big(sized("web", 10, image="shop:2"))
    assert without(workload, gaps=gaps) == {"web": (Effect.DOWN, Cause.VERSION)}
    assert without(workload, gaps=gaps[:1]) == {"web": (Effect.FAILOVER, Cause.ONE_INSTANCE)}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"env": {"PGHOST": "db"}}, {"shop_db"}),
        ({"env": {"SERVERS": "other:1,sql:5432"}}, {"shop_db"}),
        ({"env": {"SQL_HOSTS": "other, db"}}, {"shop_db"}),
        ({"command": ("serve", "--sql-host", "db")}, {"shop_db"}),
        ({"env": {"DSN": "user=app host=db"}}, {"shop_db"}),
        ({"command": ("serve", "--store=redis://db/0")}, {"shop_db"}),
        ({"secret_env": {"URL": ("postgres://app:", "PASSWORD", "@db/app")}}, {"shop_db"}),
        ({"env": {"URL": "http://db.blog.nexus.internal/"}}, {"blog_db"}),
        ({"env": {"URL": "postgres://db:123@db.example.org/db", "SESSION_DRIVER": "db", "HOST": "web"}}, set()),
    ],
)
def test_addresses_in_settings_are_dependencies(fields: dict[str, Any], expected: set[str]) -> None:
    servers = (sized(f"{app}_db", 10, app=app, aliases=("sql",)) for app in ("shop", "blog"))
    specs = {spec.name: spec for spec in (*servers, sized("shop_web", 10, app="shop", **fields))}
    assert find_dependencies(specs)["shop_web"] == expected


def test_forward_auth_is_a_dependency() -> None:
    route = replace(ROUTES[0], forward_auth=ForwardAuth(service="login", uri="/"))
    assert find_dependencies({name: sized(name, 10) for name in ("web", "login")}, [route])["web"] == {"login"}
