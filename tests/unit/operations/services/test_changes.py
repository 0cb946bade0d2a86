"""Test the changes to one deployed service."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.operations.services.changes import read_maintenance_page, with_maintenance, with_replicas
from nexus_agents.protocol.hosts import OperatorRequest
from nexus_agents.protocol.spec import ServiceSpec
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.plans import application_plan, parse_application

WEB = {"image": "web:1", "port": 80}


def spec(**keys: Any) -> ServiceSpec:
    return parse_application("shop", web=keys).service("shop_web").spec()


@pytest.mark.parametrize(
    ("keys", "count"),
    [({}, 3), ({"replicas": "all"}, 2), ({"volumes": ["d:/d"]}, 0), ({"volumes": ["d:/d"], "replicas": 0}, 1)],
)
def test_scaling_publishes_what_a_deploy_of_the_edited_file_would(keys: dict[str, Any], count: int) -> None:
    assert with_replicas(spec(**WEB | keys), count) == spec(**WEB | keys | {"replicas": count})


@pytest.mark.parametrize(
    ("keys", "count", "problem"),
    [
        ({"command": "date", "schedule": "@daily"}, 0, "is a job"),
        ({"static": "dist", "domain": "a.test"}, 1, "static site"),
        (WEB | {"replicas": {"min": 1, "max": 3, "cpu": 50}}, 2, "autoscaled"),
        (WEB, 10**6, "cannot have"),
        (WEB | {"volumes": ["d:/d"]}, 2, "volume shop_d"),
    ],
)
def test_impossible_count_is_refused(keys: dict[str, Any], count: int, problem: str) -> None:
    with pytest.raises(InputError, match=problem):
        with_replicas(spec(**keys), count)


def test_end_of_maintenance_restores_what_the_file_defines() -> None:
    others = {"api": WEB | {"domain": "api.test"}, "internal": WEB}
    off, on = (
        application_plan(parse_application("shop", web=WEB | {"domain": "a.test"} | keys, **others)).after
        for keys in ({}, {"maintenance": True})
    )
    for deployed in (off, on):
        closed = with_maintenance(deployed, "shop_web", OperatorRequest(since=1), "<p>")
        assert [route.maintenance for route in closed.routes] == ["<p>", None]
        assert with_maintenance(closed, "shop_web", OperatorRequest(since=2)) == closed
        assert with_maintenance(closed, "shop_web", None) == deployed
    assert with_maintenance(off, "shop_internal", None) == off
    with pytest.raises(InputError, match="no domain"):
        with_maintenance(off, "shop_internal", OperatorRequest())


def test_maintenance_page_must_be_text_outside_the_state_directory(tmp_path: Path) -> None:
    project = tmp_path / "project"
    (project / ".nexus").mkdir(parents=True)
    cluster = replace(CLUSTER, source=project / "hosts.yml", state=project / ".nexus/prod")
    for name, content in {"page.html": b"\xef\xbb\xbf<p>", "binary": b"\xff\xfe", ".nexus/key": b"<p>"}.items():
        (project / name).write_bytes(content)
    assert read_maintenance_page(cluster, "page.html") == "<p>"
    for name in ("missing", "binary", ".nexus/key"):
        with pytest.raises(InputError, match="--page"):
            read_maintenance_page(cluster, name)
