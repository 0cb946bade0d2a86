"""Tests of choosing upstreams."""

from __future__ import annotations

from nexus_agents.balancer.upstreams import choose_upstreams

ONE, TWO = ("10.0.0.1", 8080), ("10.0.0.2", 8080)


def test_existing_upstream_is_retained_until_its_health_is_known() -> None:
    """There is no time limit. A new instance is not added until then."""
    assert choose_upstreams({ONE: None}, [ONE]) == [ONE]
    assert choose_upstreams({ONE: None}, []) == []
    assert choose_upstreams({ONE: None, TWO: True}, [ONE, TWO]) == [ONE, TWO]
    assert choose_upstreams({ONE: False, TWO: None}, [ONE, TWO]) == [TWO]


def test_busy_instance_is_preferred_to_one_that_has_never_passed() -> None:
    assert choose_upstreams({ONE: False, TWO: False}, [ONE]) == [ONE]
