"""The cells of the status table."""

from __future__ import annotations

from fabfile.health.views import summarize_units


def test_only_inactive_units_are_named() -> None:
    assert summarize_units({"caddy.service": "active", "consul.service": "failed"}) == "consul:failed, 1 active"
    assert summarize_units({}) == ""
