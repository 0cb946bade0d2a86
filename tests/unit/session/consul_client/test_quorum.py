"""Test the Raft health checks that a deploy step waits for."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.session.consul_client.quorum import Quorum, parse_quorum


def server(name: str, healthy: bool = True, voter: bool = True, serf: str = "alive") -> dict[str, Any]:
    return {"ID": f"id-{name}", "Name": name, "SerfStatus": serf, "Healthy": healthy, "Voter": voter}


def quorum(*servers: dict[str, Any]) -> Quorum:
    return parse_quorum({"Healthy": all(s["Healthy"] for s in servers), "Servers": list(servers)})


def test_only_the_given_servers_must_be_healthy() -> None:
    """With m3 down, a step on m1 and m2 can continue although autopilot reports the cluster as unhealthy."""
    result = quorum(server("m1"), server("m2"), server("m3", healthy=False, serf="failed"))
    assert result.describe_unhealthy(["m1", "m2"]) == ""
    assert result.describe_unhealthy(["m1", "m3"]) == "m3 is unreachable from its peers"
    assert result.unhealthy == {"m3": "is unreachable from its peers"}


@pytest.mark.parametrize(
    ("joining", "expected"),
    [
        ((), "m4 is not in the Raft quorum"),
        ((server("m4", healthy=False, voter=False),), "m4 has not caught up yet"),
        ((server("m4", voter=False),), "m4 is not a voter yet"),
        ((server("m4"),), ""),
    ],
)
def test_new_server_is_healthy_once_it_is_a_voter(joining: tuple[dict[str, Any], ...], expected: str) -> None:
    assert quorum(server("m1"), server("m2"), server("m3"), *joining).describe_unhealthy(["m1", "m4"]) == expected


@pytest.mark.parametrize("first", [True, False])
def test_server_that_rejoined_with_a_new_id_is_healthy(first: bool) -> None:
    """Its old entry remains in the Raft configuration for a while."""
    old, new = {**server("m2", healthy=False, serf="failed"), "ID": "old"}, server("m2")
    result = quorum(server("m1"), *((old, new) if first else (new, old)), server("m3"))
    assert (result.describe_unhealthy(["m1", "m2"]), result.unhealthy) == ("", {})


def test_survives_without_requires_a_remaining_majority() -> None:
    three = quorum(server("m1"), server("m2"), server("m3"))
    assert three.survives_without("m1")
    degraded = quorum(server("m1"), server("m2"), server("m3", healthy=False, serf="failed"))
    assert not degraded.survives_without("m1")
    assert degraded.survives_without("m3")
    five = quorum(*(server(f"m{n}") for n in range(4)), server("m4", healthy=False, serf="failed"))
    assert five.survives_without("m0")


@given(st.lists(st.tuples(st.booleans(), st.booleans(), st.sampled_from(["alive", "failed", "left"])), max_size=7))
def test_each_server_is_either_healthy_or_unhealthy(states: list[tuple[bool, bool, str]]) -> None:
    result = quorum(*(server(f"m{n}", *state) for n, state in enumerate(states)))
    assert result.healthy | result.unhealthy.keys() == {f"m{n}" for n in range(len(states))}
    assert not result.healthy & result.unhealthy.keys()
    assert result.describe_unhealthy(result.healthy) == ""
    assert all(result.describe_unhealthy([name]) for name in result.unhealthy)
