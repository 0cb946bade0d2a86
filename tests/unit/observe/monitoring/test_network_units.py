"""The units of the cluster network are monitored, and the dashboard shows their logs."""

from __future__ import annotations

from fabfile.deploy.desired.agents import _monitored_units
from fabfile.observe.dashboard.logs import SELECTABLE_UNITS
from fabfile.session.facts.paths import MESH_UNIT, NETWORK_UNIT
from tests.support.samples.cluster import CLUSTER


def test_alerts_monitor_the_mesh_only_if_the_cluster_has_one() -> None:
    host, units = CLUSTER.host("w1"), {NETWORK_UNIT, MESH_UNIT}
    assert units.intersection(_monitored_units(host, has_mesh=True)) == units
    assert units.intersection(_monitored_units(host, has_mesh=False)) == {NETWORK_UNIT}


def test_dashboard_offers_the_logs_of_the_network_units() -> None:
    assert {NETWORK_UNIT, MESH_UNIT} <= {f"{name}.service" for name in SELECTABLE_UNITS}
