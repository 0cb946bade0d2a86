"""Tests for the choice of domains and load balancers."""

from __future__ import annotations

import pytest

from nexus_agents.protocol.dns import BalancerState, managed_domains
from nexus_agents.records.selection import next_health, select_balancers

STATES = {
    "H": BalancerState.HEALTHY,
    "R": BalancerState.RECOVERING,
    "D": BalancerState.DRAINING,
    "U": BalancerState.UNRESPONSIVE,
    "X": BalancerState.HOST_DOWN,
}


@pytest.mark.parametrize(
    ("probes", "expected"),
    [
        pytest.param("+--+--+", "HHHHHHH", id="brief failures"),
        pytest.param("+---", "HHHU", id="lasting failure"),
        pytest.param("+x", "HX", id="dead host"),
        pytest.param("-", "U", id="new and failing"),
        pytest.param("x" + "+" * 16, "X" + "R" * 15 + "H", id="recovery"),
        pytest.param(("-" + "+" * 10) * 3, ("U" + "R" * 10) * 3, id="flapping"),
    ],
)
def test_health_with_a_probe_every_two_seconds(probes: str, expected: str) -> None:
    health = None
    for step, (probe, state) in enumerate(zip(probes, expected, strict=True)):
        health = next_health(health, is_alive=probe != "x", responds=probe == "+", at=2.0 * step)
        assert health.state is STATES[state], step


@pytest.mark.parametrize(
    ("states", "certified", "expected"),
    [
        ("HHX", "abc", "ab"),
        ("HRD", "abc", "a"),
        ("URD", "abc", "b"),
        ("UXD", "abc", "c"),
        ("UXX", "abc", ""),
        ("HHH", "b", "b"),
        ("HHH", "", "abc"),
        ("HXU", "bc", "a"),
        ("HDX", "b", "b"),
    ],
)
def test_selection(states: str, certified: str, expected: str) -> None:
    by_name = {name: STATES[state] for name, state in zip("abc", states, strict=True)}
    assert select_balancers(by_name, set(certified)) == list(expected)


def test_only_names_in_the_zones_are_managed() -> None:
    domains = ["*", "192.0.2.1", "[2001:db8::1]", "Shop.test", "*.shop.test", "myshop.test"]
    assert managed_domains(domains, ["shop.test"]) == ["*.shop.test", "shop.test"]
    assert managed_domains(domains, []) == ["*.shop.test", "myshop.test", "shop.test"]
