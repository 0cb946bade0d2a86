"""Tests that a service can take over a port only after another service has released it."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Published, Services, desired_services
from fabfile.config.services.parser import parse_services
from fabfile.deploy.plan.observe import fetch_published_services
from fabfile.deploy.plan.planner import plan_deploy
from fabfile.deploy.plan.service_requirements import check_ports_vacated
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import encode
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER


def with_ports(**ports: int) -> Services:
    entries = {name: {"command": "x", "port": port} for name, port in ports.items()}
    return parse_services(json.dumps({"services": entries}), Path("services.yml"))


RUNNING, SWAPPED = with_ports(a=8080, b=8081), with_ports(a=8081, b=8080)


def observe(published: Services, desired: Services, running: Services = RUNNING) -> Published:
    def request(_: str, path: str, *__: Any) -> SimpleNamespace:
        assignments = [
            {"Value": base64.b64encode(encode(Assignment(epoch=1, services=desired_services(running).services))).decode()}
        ]
        return SimpleNamespace(
            status=200, body=encode(assignments if keys.ASSIGNMENTS in path else desired_services(published))
        )

    server = SimpleNamespace(token=None, http=SimpleNamespace(request=request))
    fleet: Any = SimpleNamespace(cluster=CLUSTER, select=lambda _: [server])
    result = fetch_published_services(fleet, {}, desired)
    assert result
    return result


@pytest.mark.parametrize("published", [RUNNING, with_ports(a=8082, b=8081)])
@pytest.mark.parametrize("desired", [SWAPPED, with_ports(a=8082, b=8080)])
def test_port_held_by_another_service_is_refused(published: Services, desired: Services, tmp_path: Path) -> None:
    with refused(Refusal.PORT_IN_USE, naming=("services.yml:1: services.b: a", "8080")):
        plan_deploy(replace(CLUSTER, state=tmp_path), desired, (), {}, (), print, published=observe(published, desired))


def test_safe_port_changes_are_accepted() -> None:
    """Covers a rename, a return to the service's own port, an already published swap, and the second of two deploys."""
    moved = with_ports(a=8082, b=8081)
    for published, desired in (
        (RUNNING, with_ports(c=8080, b=8081)),
        (moved, RUNNING),
        (SWAPPED, SWAPPED),
        (SWAPPED, RUNNING),
    ):
        check_ports_vacated(desired, observe(published, desired))
    second = with_ports(a=8082, b=8080)
    check_ports_vacated(second, observe(moved, second, running=moved))
