"""Test the import of Compose's `depends_on` and `deploy.update_config`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from fabfile.config.model.service import Service
from fabfile.config.services.parser import parse_services
from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.model import ProjectFiles

MIGRATED = {"migrate": {"condition": "service_completed_successfully"}}


def imported(**services: dict[str, Any]) -> dict[str, Service]:
    document = {"services": {name: {"image": name.lower(), **service} for name, service in services.items()}}
    text = convert_files({"compose.yml": json.dumps(document)}, ProjectFiles(), {}).text
    return {service.name: service for service in parse_services(text, Path("services.yml"))}


def test_only_required_and_imported_services_are_awaited() -> None:
    dependencies = {
        "DB": {"condition": "service_healthy"},
        "cache": {"condition": "service_started"},
        "mail": {"required": False},
        "traefik": {},
        "missing": {},
    }
    services = imported(web={"depends_on": dependencies}, DB={}, cache={}, mail={}, traefik={})
    assert services["web"].depends_on == ("cache", "db")


def test_shared_migration_runs_once_after_its_dependencies() -> None:
    services = imported(
        front={"depends_on": {**MIGRATED, "web": {}}},
        web={"image": "app", "depends_on": MIGRATED},
        worker={"image": "app", "depends_on": MIGRATED, "environment": {"MODE": "work"}},
        report={"depends_on": MIGRATED},
        migrate={"image": "app", "command": "migrate", "depends_on": ["db"]},
        db={},
    )
    assert [name for name, service in services.items() if service.release] == ["web"]
    assert services["web"].depends_on == ("db",)
    assert services["worker"].awaited_releases == ("web",)
    assert services["report"].depends_on == ("db", "web")


def test_update_config_sets_the_order_and_auto_revert() -> None:
    web = imported(web={"deploy": {"update_config": {"order": "stop-first", "failure_action": "pause"}}})["web"]
    assert (web.in_place, web.auto_revert) == (True, False)
