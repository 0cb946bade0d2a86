"""The warnings before a Caddy upgrade."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import MagicMock, Mock

import pytest

from fabfile.deploy import cluster_flow
from fabfile.deploy.plan.caddy_changes import describe_caddy_changes
from fabfile.session.workspace.state import StateDirectory
from tests.support.samples.cluster import artifact
from tests.unit.deploy.plan.test_planner_mesh import Site, site

__all__ = ["site"]

ALL = ["underscore", "a dot", "500 header", "trailers", "trailing slash"]


@pytest.mark.parametrize(
    ("current", "desired", "topics"),
    [
        ("2.11.2", "2.11.9", ALL),
        ("2.6.2", "2.11.10", ALL),
        (None, "2.11.9", ALL),
        ("2.11.3", "2.11.4", ALL[:1]),
        ("2.11.4", "2.11.7", ALL[1:2]),
        ("2.6.2", "2.11.3", []),
        ("2.11.9", "2.11.10", []),
        ("2.11.9", "2.11.2", []),
    ],
)
def test_only_the_changes_between_both_versions_are_listed(current: str | None, desired: str, topics: list[str]) -> None:
    warnings = describe_caddy_changes(current, desired)
    assert [topic for warning in warnings for topic in ALL if topic in warning] == topics


@pytest.mark.parametrize(("desired", "restarts"), [("2.11.8", True), ("2.11.9", False), ("2.11.10", True)])
def test_restart_is_announced_for_any_other_version(desired: str, restarts: bool) -> None:
    assert ["restart" in warning for warning in describe_caddy_changes("2.11.9", desired)] == [True] * restarts


@pytest.mark.parametrize(("current", "is_warned"), [("2.11.2", True), ("2.11.4", False)])
def test_every_plan_that_changes_caddy_warns(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], current: str, is_warned: bool
) -> None:
    """`upgrade` and a deploy of an edited hosts.yml share this step."""
    plan = replace(site.plan("m1"), binaries={"caddy": {"amd64": artifact("caddy", "2.11.4")}})
    StateDirectory(plan.cluster.state).save_versions({"caddy": current})
    for step in ("observe", "resolve_cluster", "require_available", "plan_published_supply"):
        monkeypatch.setattr(cluster_flow, step, MagicMock())
    monkeypatch.setattr(cluster_flow, "plan_cluster", Mock(return_value=plan))
    cluster_flow.prepare_cluster(Mock(cluster=plan.cluster), Mock(facts=plan.facts, published=None), plan.cluster.hosts)
    assert ("underscore" in capsys.readouterr().err) == is_warned
