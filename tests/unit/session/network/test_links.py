"""Tests that failed mesh links are attributed to the right host, with a hint that fits the cause."""

from __future__ import annotations

import pytest

from fabfile.common.errors import HostError
from fabfile.session.facts.model import UnmanagedFirewall
from fabfile.session.network.links import Link, explain_failures
from nexus_agents.protocol.call_messages import LinkState
from tests.support.samples.cluster import bare_facts

UP, NO_INTERFACE, NO_HANDSHAKE = LinkState.UP, LinkState.NO_INTERFACE, LinkState.NO_HANDSHAKE
NO_REPLY, LARGE_LOST, FILTERED = LinkState.NO_REPLY, LinkState.LARGE_PACKETS_LOST, LinkState.FILTERED
HOSTS = ("m1", "m2", "w1", "w2")


def explain(states: dict[str, LinkState], **firewalls: UnmanagedFirewall) -> list[HostError]:
    """Explain a full mesh in which all links are up, except those in `states`, whose keys are `SOURCE>TARGET`."""
    links = [Link(a, b, states.get(f"{a}>{b}", UP)) for a in HOSTS for b in HOSTS if a != b]
    facts = {name: bare_facts(unmanaged_firewalls=(firewalls[name],) if name in firewalls else ()) for name in HOSTS}
    return list(explain_failures(links, facts))


def between(host: str, peers: str, state: LinkState = NO_HANDSHAKE) -> dict[str, LinkState]:
    return {key: state for peer in peers.split() for key in (f"{host}>{peer}", f"{peer}>{host}")}


# The expected errors are (host, the peers in the message, a keyword of the hint).
CASES: dict[str, tuple[dict[str, LinkState], list[tuple[str, str, str]]]] = {
    "all links up": ({}, []),
    "pair is reported once": (between("m1", "w1"), [("m1", "w1", "8302")]),
    "one direction": ({"w1>m1": NO_REPLY}, [("m1", "w1", "8302")]),
    "isolated host": (between("w2", "m1 m2 w1"), [("w2", "m1 m2 w1", "8302")]),
    "worst host first": (
        between("w2", "m1 m2 w1") | between("m1", "m2"),
        [("w2", "m1 m2 w1", "8302"), ("m1", "m2", "8302")],
    ),
    "missing interface explains the peers' failures": (
        between("w1", "m1 m2 w2") | dict.fromkeys(("w1>m1", "w1>m2", "w1>w2"), NO_INTERFACE),
        [("w1", "", "host.logs w1")],
    ),
    "missing interface does not hide other failures": (
        {"w1>m1": NO_INTERFACE} | between("m2", "w2"),
        [("w1", "", "host.logs w1"), ("m2", "w2", "8302")],
    ),
    "filter is blamed on the target": ({"m1>w2": FILTERED, "m2>w2": FILTERED}, [("w2", "m1 m2", "nexus-wg")]),
    "small MTU": (between("w1", "m1 m2", LARGE_LOST), [("w1", "m1 m2", "MTU")]),
    "no connection outranks small MTU": (between("w1", "m1", LARGE_LOST) | between("w1", "m2"), [("w1", "m1 m2", "8302")]),
}


@pytest.mark.parametrize(("states", "expected"), CASES.values(), ids=CASES)
def test_failures_are_grouped_by_likely_cause(states: dict[str, LinkState], expected: list[tuple[str, str, str]]) -> None:
    errors = explain(states)
    assert [(e.host, " ".join(name for name in HOSTS if name in e.reason)) for e in errors] == [e[:2] for e in expected]
    for error, (_, _, keyword) in zip(errors, expected, strict=True):
        assert keyword in error.hint


@pytest.mark.parametrize("states", [between("m1", "w1"), {"m1>w1": FILTERED}], ids=["no handshake", "filtered"])
@pytest.mark.parametrize(
    ("firewall", "keywords"),
    [
        (UnmanagedFirewall("firewalld", True), ("on w1", "--add-port=8302/udp", "--add-interface=nexus-wg", "--reload")),
        (UnmanagedFirewall("iptables", True), ("iptables on w1", "firewall_coexist")),
    ],
)
def test_hint_names_the_blocking_firewall(
    states: dict[str, LinkState], firewall: UnmanagedFirewall, keywords: tuple[str, ...]
) -> None:
    (error,) = explain(states, w1=firewall)
    assert [keyword for keyword in keywords if keyword not in error.hint] == []


@pytest.mark.parametrize(
    ("host", "firewall"),
    [
        ("w1", UnmanagedFirewall("iptables", False)),
        ("w1", UnmanagedFirewall("iptables", True, has_managed_rules=True)),
        ("w2", UnmanagedFirewall("iptables", True)),
    ],
    ids=["allows by default", "has managed rules", "on another host"],
)
def test_hint_ignores_a_firewall_that_is_not_the_cause(host: str, firewall: UnmanagedFirewall) -> None:
    (error,), (without,) = explain(between("m1", "w1"), **{host: firewall}), explain(between("m1", "w1"))
    assert error.hint == without.hint
