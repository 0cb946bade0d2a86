"""Tests of the balancer agent's loop: it follows Consul, and missing or corrupt input never removes a service."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.balancer.agent import LastGoodInput
from nexus_agents.protocol import keys
from nexus_agents.protocol.network import HttpSettings, TableVersion
from nexus_agents.protocol.routes import RouteTable
from nexus_agents.protocol.spec import CheckKind, HealthCheck
from tests.support.caddy.config_reader import route, route_data
from tests.support.caddy.fake import BOTH_UPSTREAMS, BalancerHarness, health_entry


def test_unchanged_configuration_is_loaded_once(harness: BalancerHarness) -> None:
    """Every read from Consul must also be a consistent read."""
    for _ in range(3):
        harness.tick()
    assert harness.resolve() == BOTH_UPSTREAMS
    assert harness.admin.loads == [200]
    assert all("consistent" in path for path in harness.consul.requests)


@pytest.mark.parametrize("failing", [keys.ROUTES, keys.NETWORK, "/v1/health/"])
def test_consul_error_retains_the_upstreams(
    harness: BalancerHarness, failing: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error is logged once, and the query is retried on every tick."""
    harness.tick()
    harness.consul.failing = failing
    harness.consul.health["web"] = []
    for _ in range(3):
        harness.tick(changed=False)
    harness.tick(after=60.0, changed=False)
    harness.tick(changed=False)
    assert harness.resolve() == BOTH_UPSTREAMS
    assert harness.admin.loads == [200]
    assert capsys.readouterr().out.count("Caddy keeps its current configuration") == 1
    harness.consul.failing = None
    harness.tick(changed=False)
    assert "no healthy instance" in harness.resolve()


@pytest.mark.parametrize("value", [None, [], "", {"routes": None}, {}])
def test_missing_or_corrupt_route_table_retains_the_routes(harness: BalancerHarness, value: Any) -> None:
    """Such a key means that Consul lost its data, not that the operator removed all routes."""
    harness.tick()
    harness.consul.routes = value
    harness.tick()
    assert harness.resolve() == BOTH_UPSTREAMS


def test_empty_route_table_removes_all_routes(harness: BalancerHarness) -> None:
    harness.tick()
    harness.consul.routes = RouteTable(routes=())
    harness.tick()
    assert list(harness.admin.running["apps"]["http"]["servers"]) == ["http"]


def test_undecodable_route_is_logged_once_and_excluded(harness: BalancerHarness, capsys: pytest.CaptureFixture[str]) -> None:
    """The log names the service only if the name is valid, and never quotes the value."""
    invalid = [route_data(service="bad", domain="bad.test", accounts="secret"), {"service": "a\nforged line"}, None]
    harness.consul.routes = {"routes": [route(), *invalid]}
    harness.tick()
    harness.tick()
    assert harness.resolve() == BOTH_UPSTREAMS
    assert "bad.test" not in json.dumps(harness.admin.running)
    logged = capsys.readouterr().out
    assert logged.count("bad is excluded: accounts") == 1
    assert "secret" not in logged
    assert "forged" not in logged


def test_missing_or_malformed_network_table_retains_the_upstreams(harness: BalancerHarness) -> None:
    harness.tick()
    malformed: list[Any] = [None, {}, [{}], [{"Service": None}], "x"]
    for value in malformed:
        harness.consul.overrides[keys.NETWORK_TABLE] = value
        harness.tick()
        assert harness.resolve() == BOTH_UPSTREAMS


def test_saved_input_is_restored_while_consul_is_unreachable(
    harness: BalancerHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    """Only the agent's user may read the saved file."""
    harness.tick()
    harness.stop_caddy()
    harness.restart_caddy()
    harness.consul.failing = ""
    harness.restart()
    harness.balancer.restore()
    harness.tick()
    assert harness.resolve() == BOTH_UPSTREAMS
    assert (harness.directory / "last.json").stat().st_mode & 0o777 == 0o600
    assert "from disk" in capsys.readouterr().out


def test_instance_of_unknown_health_stays_in_the_saved_input(harness: BalancerHarness) -> None:
    """An agent that restarts at that moment must still use every instance that was serving."""
    harness.tick()
    harness.consul.overrides[keys.INSTANCE_HEALTH.of("10.0.0.1")] = None
    harness.tick()
    harness.restart()
    harness.balancer.restore()
    harness.tick()
    assert harness.resolve() == BOTH_UPSTREAMS


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "\x00",
        '{"routes": 1, "upstreams": {}}',
        '{"routes": [], "upstreams": {"a": [[1]]}}',
    ],
)
def test_corrupt_saved_input_is_ignored_and_replaced(harness: BalancerHarness, text: str) -> None:
    (harness.directory / "last.json").write_text(text)
    harness.balancer.restore()
    assert harness.admin.loads == []
    harness.tick()
    stored = json.loads((harness.directory / "last.json").read_text())
    assert stored["upstreams"] == {"web": [["10.0.0.1", 8080], ["10.0.0.2", 8080]]}


def test_restarted_caddy_is_reconfigured_on_the_next_tick(harness: BalancerHarness) -> None:
    """No change in Consul is needed to trigger it."""
    harness.tick()
    harness.stop_caddy()
    harness.tick(changed=False)
    harness.tick(changed=False)
    harness.restart_caddy()
    harness.tick(changed=False)
    assert harness.resolve() == BOTH_UPSTREAMS


def test_ports_are_mapped_for_each_endpoint(harness: BalancerHarness) -> None:
    """During an update, two revisions can listen on different ports. The saved input gives the same result."""
    harness.consul.routes = RouteTable(routes=(route(), route(domain="admin.test", port=9000)))
    harness.consul.health["web"] = [health_entry("10.0.0.1", ports={8080: 80, 9000: 90}), health_entry("10.0.0.2")]
    harness.tick()
    for _ in range(2):
        assert harness.resolve() == "10.0.0.1:80,10.0.0.2:8080"
        assert harness.resolve("admin.test") == "10.0.0.1:90,10.0.0.2:9000"
        harness.restart()
        harness.balancer.restore()


def test_saved_input_is_served_until_there_is_a_table(harness: BalancerHarness) -> None:
    saved = {"routes": [route_data()], "upstreams": {"web": [["10.1.1.1", 8080]]}}
    (harness.directory / "last.json").write_text(json.dumps(saved))
    harness.consul.overrides[keys.NETWORK_TABLE] = None
    harness.balancer.restore()
    harness.tick()
    assert (harness.resolve(), harness.consul.confirmed) == ("10.1.1.1:8080", [])


def test_host_that_shuts_down_is_removed(harness: BalancerHarness) -> None:
    harness.tick()
    harness.consul.health["web"][0] = health_entry("10.0.0.1", passing=False)
    harness.consul.shutting_down.add("10.0.0.1")
    harness.tick()
    assert harness.resolve() == "10.0.0.2:8080"


def test_version_is_confirmed_only_when_loaded_and_saved(harness: BalancerHarness) -> None:
    harness.stop_caddy()
    harness.tick()
    harness.restart_caddy()
    (harness.directory / "last.json").mkdir()
    harness.tick()
    assert (harness.resolve(), harness.consul.confirmed) == (BOTH_UPSTREAMS, [])
    (harness.directory / "last.json").rmdir()
    harness.tick()
    assert harness.consul.confirmed == [1]


def test_balancer_that_never_had_routes_confirms(harness: BalancerHarness) -> None:
    harness.consul.routes = None
    harness.tick()
    assert (harness.admin.loads, harness.consul.confirmed) == ([], [1])


def test_older_table_is_ignored_even_after_a_restart(harness: BalancerHarness) -> None:
    harness.tick()
    harness.restart()
    harness.balancer.restore()
    harness.consul.version, harness.consul.health["web"] = TableVersion(epoch=1), [health_entry("10.0.0.3")]
    harness.tick()
    assert harness.resolve() == BOTH_UPSTREAMS


def test_checks_follow_each_version_and_are_saved(harness: BalancerHarness) -> None:
    """The agent must keep checking instances if it restarts while all managers are down."""
    endpoint, _ = health_entry("10.0.0.1", ports={8080: 80})
    http = HttpSettings(check=HealthCheck(kind=CheckKind.HTTP, path="/up", interval=7), check_host="web.test")
    harness.consul.health["web"][0] = replace(endpoint, http=http), True
    harness.tick()
    saved = LastGoodInput(harness.directory).load()
    assert saved is not None
    [(instance, check)] = saved.checks.items()
    assert (instance, check.interval) == (("10.0.0.1", 80), 7)
    assert (check.target.url, check.target.host) == ("http://10.0.0.1:80/up", "web.test")
