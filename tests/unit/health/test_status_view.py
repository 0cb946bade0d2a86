"""The report of `status`. tests/golden/commands/status.txt pins its wording."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import HostKeyError
from fabfile.config.inventory.parser import parse_inventory
from fabfile.health.endpoints import route_urls
from fabfile.health.model import ClusterHealth, ConsulStatus, evaluate_health
from fabfile.health.services import ServiceHealth
from fabfile.health.status_view import next_command, show_status, summarize_units
from fabfile.session.console import output
from nexus_agents.protocol.routes import Route
from tests.support.samples.dashboard import SIX_HOSTS, healthy_state, one_dead, service
from tests.support.samples.diagnostics import NOW, make_diagnostics


def health_with(*services: ServiceHealth) -> ClusterHealth:
    return make_diagnostics(SIX_HOSTS, healthy_state(SIX_HOSTS, services, NOW).status).health


def next_commands(health: ClusterHealth) -> set[str]:
    return {next_command(problem, health) for problem in health.typed_problems}


def test_only_inactive_units_are_named() -> None:
    assert summarize_units({"caddy.service": "active", "consul.service": "failed"}) == "consul:failed, 1 active"
    assert summarize_units({}) == ""


def test_next_command_addresses_the_cause() -> None:
    dead_host = make_diagnostics(SIX_HOSTS, one_dead(NOW).status, {"w2": None}, {"w2": "closed"}).health
    assert next_commands(dead_host) == {"inv detect --hosts w2"}
    assert next_commands(health_with(service("web", "w1", desired=2))) == {"inv service.logs web"}
    assert next_commands(health_with(ServiceHealth("db", 1, (), waiting_reason="is waiting"))) == {
        "inv doctor",
        "inv service.list",
    }


def test_live_member_that_the_inventory_lacks_is_noted(capsys: pytest.CaptureFixture[str]) -> None:
    health = health_with()
    consul = replace(health.consul, members={**health.consul.members, "added": True, "removed": False})
    show_status(replace(health, consul=consul), {}, verbose=False)
    assert [line.split()[1] for line in capsys.readouterr().out.splitlines() if line.startswith("note:")] == ["added"]
    assert replace(health, consul=consul).json()["unlisted_hosts"] == ["added"]


def test_host_with_an_unknown_key_gets_the_hint_for_that_key() -> None:
    error = HostKeyError("w2", "unknown key", "inv trust --hosts w2")
    facts = make_diagnostics(SIX_HOSTS, facts={"w2": None}).facts
    health = evaluate_health(SIX_HOSTS, facts, [error], one_dead(NOW).status)
    assert health.typed_problems[0].first_step == error.hint
    assert next_commands(health) == {error.hint}


def test_managers_with_unknown_keys_are_not_assumed_to_be_stopped() -> None:
    errors = [HostKeyError(host.name, "unknown key", "inv trust") for host in SIX_HOSTS.hosts]
    health = evaluate_health(SIX_HOSTS, {}, errors, ConsulStatus())
    assert next_commands(health) == {problem.first_step for problem in health.typed_problems} == {"inv trust"}


def test_agents_without_a_local_consul_share_its_next_command() -> None:
    health = health_with()
    host = replace(health.hosts[0], units={"consul.service": "inactive"}, agent_errors={"nexus-router.service": "fails"})
    assert next_commands(replace(health, hosts=(host,))) == {"inv deploy --hosts m1"}


@pytest.mark.parametrize(("verbose", "shown"), [(False, 8), (True, 30)])
def test_only_verbose_lists_every_problem(capsys: pytest.CaptureFixture[str], verbose: bool, shown: int) -> None:
    show_status(health_with(*(service(f"s{number}", desired=1) for number in range(30))), {}, verbose)
    text = capsys.readouterr().out
    assert (text.count("problem: "), "22 more" in text) == (shown, not verbose)


@pytest.mark.parametrize("columns", [80, 120])
@pytest.mark.parametrize("words", range(20, 34, 3))
def test_long_lines_wrap_without_splitting_a_command(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, columns: int, words: int
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(output, "program_name", "nexus")
    waiting = replace(service("db", "w1", "w2"), waiting_reason="word " * words + "inv volume.move data w1")
    show_status(health_with(waiting), {"db": ["https://a-rather-long-name.example.org/admin"]}, verbose=True)
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= columns
    assert "nexus volume.move data w1" in text
    assert "inv " not in text


def test_route_without_a_domain_uses_the_address_behind_an_ssh_alias(tmp_path: Path) -> None:
    (tmp_path / "config").write_text("Host vps\n  HostName 198.18.0.7\n")
    text = "cluster: c\ndefaults: {ssh_config: config}\nhosts: {a: {ssh: vps, roles: [manager, loadbalancer]}}\n"
    cluster, _ = parse_inventory(text, tmp_path / "hosts.yml", state_root=tmp_path, home=tmp_path)
    routes = [Route(service="web", domain="*"), Route(service="api", domain="example.org", path="/api", maintenance=True)]
    assert route_urls(cluster, routes) == {
        "web": ["http://198.18.0.7/"],
        "api": ["https://example.org/api (in maintenance)"],
    }


@pytest.mark.parametrize("state", ["absent", "unknown", "active"])
def test_cluster_is_not_deployed_only_if_no_host_has_a_unit(capsys: pytest.CaptureFixture[str], state: str) -> None:
    health = health_with()
    hosts = tuple(replace(health.hosts[n], units={"consul.service": unit}) for n, unit in enumerate(("absent", state)))
    show_status(replace(health, hosts=hosts), {}, verbose=False)
    text = capsys.readouterr().out
    assert ("not deployed" in text, "problem" in text) == (state == "absent", state != "absent")
