"""An update compares how the previous and the new version answer the service's route."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.orchestrator.placement import backoff
from nexus_agents.protocol import keys
from nexus_agents.protocol.reports import InstanceReport, InstanceState, WorkerReport
from nexus_agents.protocol.spec import CheckKind, HealthCheck, RouteCheck
from nexus_agents.worker.health.checks import check_route
from tests.integration.agents.common.test_probes import serving
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_dependencies import report, start
from tests.integration.agents.orchestrator.test_network import Primary, service
from tests.support.samples.plans import parse_application

server, primary = test_network.server, test_network.primary
OLD = service("web", revision="r1")
NEW = replace(OLD, revision="r2", route_check=RouteCheck(path="/", port=80))


def requests(primary: Primary) -> dict[str, str]:
    return {spec.revision: spec.route_check_for for spec in primary.assigned().values()}


@pytest.mark.parametrize(("status", "is_required"), [(200, True), (404, True), (500, False), (503, False), (0, False)])
def test_new_version_is_checked_only_if_the_previous_one_answers(primary: Primary, status: int, is_required: bool) -> None:
    start(primary, OLD)
    primary.deploy(NEW)
    assert requests(primary) == {"r1": "r2"}
    [(name, spec)] = primary.assigned().items()
    answer = InstanceReport(revision="r1", address=spec.address, state=InstanceState.RUNNING, route_statuses={"r2": status})
    primary.put(keys.report_key("m1"), WorkerReport(services={name: answer}))
    primary.run()
    primary.fail_over()
    primary.run()
    assert requests(primary)["r2"] == ("r2" if is_required else "")
    for _ in range(3):
        report(primary)
    assert requests(primary) == {"r2": ""}  # so that a restart or a failover does not wait


@pytest.mark.parametrize(("status", "is_avoided"), [(500, False), (0, True)])
def test_server_error_is_not_attributed_to_the_host(
    primary: Primary, monkeypatch: pytest.MonkeyPatch, status: int, is_avoided: bool
) -> None:
    start(primary, OLD)
    primary.deploy(replace(NEW, route_check=None))
    reports = {
        name: InstanceReport(revision=spec.revision, address=spec.address, state=InstanceState.RUNNING, passing=True)
        for name, spec in primary.assigned().items()
    }
    [new] = (name for name in reports if reports[name].revision == "r2")
    reports[new] = replace(reports[new], state=InstanceState.STARTING, passing=False, check_status=status)
    primary.put(keys.report_key("m1"), WorkerReport(services=reports))
    monkeypatch.setattr(backoff, "_timeout", lambda *_: 1e-9)
    primary.run()
    assert bool(primary.get(keys.PLACEMENT_FAILURES)) == is_avoided


def test_previous_version_is_requested_on_its_own_port(primary: Primary) -> None:
    start(primary, OLD)
    primary.deploy(replace(NEW, port=81, route_check=RouteCheck(path="/", port=81)))
    assert [spec.route_check and spec.route_check.port for spec in primary.assigned().values()] == [OLD.port]


def test_first_deploy_does_not_wait(primary: Primary) -> None:
    primary.deploy(NEW)
    assert requests(primary) == {"r2": ""}


@pytest.mark.parametrize(
    ("status", "at_first", "in_the_end"),
    [(200, True, True), (401, True, True), (500, False, False), (502, False, False), (503, False, True), (0, False, True)],
)
def test_only_server_errors_outlast_the_start_period(status: int, at_first: bool, in_the_end: bool) -> None:
    response = [f"HTTP/1.1 {status} X\r\n\r\n".encode()] if status else []
    settings = HealthCheck(kind=CheckKind.TCP, start_period=300, timeout=60)
    with serving(response, response) as (target, _):
        assert [check_route(target, settings, age, status).passed for age in (100, 290)] == [at_first, in_the_end]


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ({}, "/"),
        ({"path": "/a"}, "/a"),
        ({"check": {"start_period": "5m"}}, "/"),
        ({"check": "tcp"}, None),
        ({"scheme": "h2c"}, None),
    ],
)
def test_only_the_default_check_requests_the_route(settings: dict[str, Any], path: str | None) -> None:
    [web] = parse_application("", web={"command": "run", "port": 8000, "domain": "a.test", **settings})
    assert web.check.kind is CheckKind.TCP
    assert web.route_check == (path and RouteCheck(path=path, port=8000, host="a.test"))
    assert replace(web.spec(), route_check=None).with_computed_revision().revision == web.revision
