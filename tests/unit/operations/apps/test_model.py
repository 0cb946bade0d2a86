"""Test the summary of an application in `app.list`."""

from __future__ import annotations

from dataclasses import replace

from fabfile.config.model.application import ApplicationState
from fabfile.health.services import ServiceHealth, ServicesHealth
from fabfile.operations.apps.model import COLUMNS, ApplicationSummary
from nexus_agents.protocol.application_record import ApplicationRecord, Commit
from tests.support.samples.plans import application_plan, parse_application


def test_unhealthy_unreported_and_unreadable_services_are_not_ready() -> None:
    web = {"image": "web:1", "port": 80, "domain": "a.test"}
    services = parse_application("shop", web=web, api=web | {"path": "/api"}, new={"image": "new:1"})
    record = ApplicationRecord(commit=Commit(id="ab" * 6, is_dirty=True), at=1000, operator="ann\x1b[2J@pc")
    state = replace(application_plan(services).after, record=record, unreadable=("shop_db",))
    health = ServicesHealth(tuple(ServiceHealth(name, n, ()) for name, n in {"shop_web": 0, "shop_api": 1, "db": 1}.items()))
    summary = ApplicationSummary.of(state, health)
    assert summary.row()[:4] == ["shop", "1/4", "a.test", "abababababab+"]
    assert "\x1b" not in summary.row()[-1]
    expected = {"not_ready": ["shop_api", "shop_db", "shop_new"], "commit": "ab" * 6, "dirty": True, "deployed_at": 1000}
    assert {key: summary.json()[key] for key in expected} == expected


def test_removed_application_is_listed_with_its_volumes() -> None:
    state = ApplicationState(name="shop", record=ApplicationRecord(volumes=("shop_data",)))
    summary = ApplicationSummary.of(state, ServicesHealth())
    assert summary.row() == ["shop", "removed", *["-"] * (len(COLUMNS) - 2)]
    assert (summary.json()["volumes"], summary.json()["commit"]) == (["shop_data"], None)
