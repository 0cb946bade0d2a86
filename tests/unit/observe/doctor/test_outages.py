"""Tests for how `doctor` reports the failure of a host, and the distance to a database."""

from __future__ import annotations

import pytest

from fabfile.config.placement.outages import outage_table, predict_outages
from fabfile.health.services import ServicesHealth
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.session.network.links import Link
from nexus_agents.protocol.call_messages import LinkState
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import VolumeMount
from tests.support.samples.database_health import database_health
from tests.support.samples.diagnostics import WEB, make_diagnostics, status
from tests.support.samples.workloads import DATABASE, HOSTS, SERVERS, running, sized


def test_only_avoidable_effects_are_risks_and_the_table_has_all() -> None:
    specs = (
        *DATABASE,
        sized("web", 10, 2, depends_on=("db",)),
        sized("shop_redis", 10, app="shop", volumes=(VolumeMount(source="shop_data", target="/data"),)),
        sized("shop_web", 10, 2, app="shop", env={"REDIS_URL": "redis://redis/0"}),
    )
    outages = predict_outages(running(*specs, hosts=SERVERS, volume_hosts={"shop_data": "s1"}))
    diagnosis = diagnose(make_diagnostics(outages=outages))
    [finding] = diagnosis.findings
    assert (finding.check, finding.hosts, len(finding.fix_steps)) == ("host failure", ("s1",), 1)
    assert "shop_data" in finding.text
    assert outage_table(outages)[1:] == [("big, s1, s2", "default", "-", "db, web"), ("s1", "shop", "redis, web", "-")]
    impacts = diagnosis.json()["outages"]["s1"]["impacts"]
    assert [(i["service"], i["cause"]) for i in impacts if i["effect"] == "down"] == [
        ("shop_redis", "volume"),
        ("shop_web", "dependency"),
    ]


@pytest.mark.parametrize("workers", [HOSTS, {}], ids=["with workers", "alone"])
def test_only_manager_is_one_risk(workers: dict) -> None:
    outages = predict_outages(running(sized("web", 10, 3), hosts=workers | {"big": SERVERS["big"]}))
    assert [(f.check, f.hosts) for f in diagnose(make_diagnostics(outages=outages)).findings] == [("host failure", ("big",))]


def test_only_clients_far_from_their_database_are_named() -> None:
    database = sized("db", 10, image="mysql:8.4", labels={"host": "big"})
    workload = running(database, sized("web", 10, 3, env={"DB_HOST": "db"}), sized("docs", 10, 3, depends_on=("web",)))
    times = {("s1", "big"): 0.004, ("s2", "big"): 0.006, ("s1", "s2"): 0.009}
    links = tuple(Link(*ends, LinkState.UP, "", seconds) for ends, seconds in times.items())
    consul = status(services_health=ServicesHealth((WEB,), "m1", 3, workload=workload))
    [finding] = (f for f in diagnose(make_diagnostics(consul=consul, links=links)).findings if f.check != "latency")
    assert (finding.check, finding.hosts) == ("database distance", ("s2",))
    assert all(part in finding.text for part in ("web", "db", "6 ms"))


@pytest.mark.parametrize(("near", "replicas", "advice"), [("", 3, "`near`"), ("db", 3, None), ("db", 1, "on each host")])
def test_distant_database_advice_follows_near(near: str, replicas: int, advice: str | None) -> None:
    database = sized("db", 10, engine="postgres", labels={"host": "big"})
    web = sized("web", 10, replicas, depends_on=("db",), labels={"host": "s1"} if replicas == 1 else {})
    workload = running(database, web, routes=(Route(service="web", domain="a.org", near=near),))
    consul = status(services_health=ServicesHealth((WEB,), "m1", 3, workload=workload))
    diagnosis = diagnose(make_diagnostics(consul=consul, links=(Link("s1", "big", LinkState.UP, "", 0.15),)))
    steps = [f.fix_steps[0] for f in diagnosis.findings if f.check == "database distance"]
    assert [advice in step for step in steps] == [True] if advice else not steps


def test_outdated_and_unsafe_database_is_named() -> None:
    consul = status(services_health=database_health("ready-unsafe ready ready", recipe=1))
    assert {"database update", "database durability"} <= {
        f.check for f in diagnose(make_diagnostics(consul=consul)).findings
    }
