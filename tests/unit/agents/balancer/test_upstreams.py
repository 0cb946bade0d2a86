"""Tests of choosing upstreams."""

from __future__ import annotations

from nexus_agents.balancer.upstreams import ALL_FAILING_GRACE, FAILING_GRACE, choose_upstreams

ONE, TWO = ("10.0.0.1", 8080), ("10.0.0.2", 8080)


def test_existing_upstream_is_retained_until_its_health_is_known() -> None:
    """There is no time limit. A new instance is not added until then."""
    for checked in (True, False):
        assert choose_upstreams({ONE: None}, [ONE], {}, 1e6, checked) == [ONE]
        assert choose_upstreams({ONE: None}, [], {}, 0.0, checked) == []
        assert choose_upstreams({ONE: None, TWO: True}, [ONE, TWO], {}, 1e6, checked) == [ONE, TWO]
        assert choose_upstreams({ONE: False}, [ONE], {ONE: 0.0}, ALL_FAILING_GRACE, checked) == []
    assert choose_upstreams({ONE: False, TWO: None}, [ONE, TWO], {ONE: 0.0}, 1.0, True) == [ONE, TWO]
    assert choose_upstreams({ONE: False, TWO: None}, [ONE, TWO], {ONE: 0.0}, FAILING_GRACE, True) == [TWO]
