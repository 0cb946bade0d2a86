"""An update compares how the previous and the new version answer the service's route."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.common import probes
from nexus_agents.orchestrator.placement import backoff
from nexus_agents.orchestrator.rollouts.failures import AssignedInstance, FailureDetector
from nexus_agents.orchestrator.rollouts.versions import route_check_specs
from nexus_agents.protocol import keys
from nexus_agents.protocol.reports import InstanceReport, InstanceState, WorkerReport
from nexus_agents.protocol.rollouts import Rollout, RolloutState, RouteCheckState
from nexus_agents.protocol.spec import CheckKind, HealthCheck, RouteCheck
from nexus_agents.worker.health.checks import HealthChecks, passes_route
from nexus_agents.worker.lifecycle import Unit
from tests.integration.agents.common.test_probes import serving
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_dependencies import report, start
from tests.integration.agents.orchestrator.test_network import Primary, service
from tests.support.polling import wait_for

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
    primary.put(keys.REPORTS.of("m1"), WorkerReport(services={name: answer}))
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
    primary.put(keys.REPORTS.of("m1"), WorkerReport(services=reports))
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


def answer(primary: Primary, **by_revision: dict[str, Any]) -> None:
    """Report each instance as running, with the fields for its revision."""
    reports = {
        name: InstanceReport(revision=s.revision, address=s.address, state=InstanceState.RUNNING, **by_revision[s.revision])
        for name, s in primary.assigned().items()
    }
    primary.put(keys.REPORTS.of("m1"), WorkerReport(services=reports))
    primary.run()
    primary.run()


@pytest.mark.parametrize(("in_place", "status"), [(False, 400), (True, 200)])
def test_traffic_waits_only_while_an_old_instance_serves(primary: Primary, in_place: bool, status: int) -> None:
    start(primary, OLD)
    primary.deploy(replace(NEW, in_place=in_place))
    busy = {"passing": False, "check_timed_out": True}  # a slow page can block a server's own check
    answer(primary, r1=busy)
    answer(primary, r1={**busy, "route_statuses": {"r2": status}})
    (check,) = (spec.route_check for spec in primary.assigned().values() if spec.revision == "r2")
    assert check == RouteCheck(path="/", port=80, allows_400=status == 400, is_unprotected=in_place)


def test_failure_names_the_route_although_the_worker_has_restarted_the_instance() -> None:
    detector, restarted = FailureDetector(), InstanceReport(revision="r2", state=InstanceState.STARTING, passing=False)
    assert not detector.update([AssignedInstance("w1", NEW, replace(restarted, awaits_route=True, check_status=503))], 0)
    (found,) = detector.update([AssignedInstance("w1", NEW, restarted)], 60)
    assert (found.failure.is_route, found.failure.status) == (True, 503)


def test_retry_keeps_the_current_number_of_replicas() -> None:
    record = Rollout(revision="r2", state=RolloutState.UPDATING, previous=OLD, route_check=RouteCheckState.PENDING)
    scaled = AssignedInstance("w1", service("web", 4, revision="r1"), None)
    assert route_check_specs({"web": NEW}, {"web": record}, {"web": [scaled]})["web"].replicas.min == 4


@pytest.mark.parametrize("is_unprotected", [False, True])
@pytest.mark.parametrize("status", [0, 400, 503])
def test_worker_requests_the_route_until_it_passes(tmp_path: Path, status: int, is_unprotected: bool) -> None:
    may_answer = threading.Event()

    def login() -> Iterator[bytes]:
        may_answer.wait(60)
        yield b"HTTP/1.1 401 Unauthorized\r\n\r\n"

    with serving([f"HTTP/1.1 {status} X\r\n\r\n".encode()] if status else [], login()) as (target, received):
        route = RouteCheck(path="/", port=target.port, host="a.test", is_unprotected=is_unprotected)
        spec = replace(NEW, check=HealthCheck(kind=CheckKind.TTL), route_check=route, route_check_for="r2")
        checks = HealthChecks(tmp_path / "checks.json", target.address, lambda: None)
        checks.sync({"web": spec}, {"web": Unit("r2", "active", pid=7)})
        wait_for(lambda: len(received) == 2)
        assert (checks.awaits_route("web"), checks.failed_status("web")) == (True, status)
        assert checks.is_passing("web", "r2") is is_unprotected
        may_answer.set()
        wait_for(lambda: checks.is_passing("web", "r2") and not checks.awaits_route("web"))
    assert all(f"X-Forwarded-{header}" in received[0] for header in ("For: 127.", "Host: a.test", "Proto: https"))


def test_busy_instance_stays_busy_when_an_update_requests_its_route(tmp_path: Path) -> None:
    checks, units = HealthChecks(tmp_path / "checks.json", "127.0.0.1", lambda: None), {"web": Unit("r1", "active", pid=7)}
    with serving() as (hung, _):
        old = replace(OLD, port=hung.port, check=HealthCheck(kind=CheckKind.HTTP, path="/", timeout=1))
        checks.sync({"web": old}, units)
        try:
            wait_for(lambda: checks.has_timed_out("web"))
            checks.sync({"web": replace(old, route_check=RouteCheck(path="/", port=hung.port), route_check_for="r2")}, units)
            assert checks.has_timed_out("web")
        finally:
            checks.sync({}, {})


def test_redirect_is_followed_with_its_cookies() -> None:
    redirect = b"HTTP/1.1 302 Found\r\nSet-Cookie: a=b=; Secure\r\nSet-Cookie: c=d\r\nLocation: /login\r\n\r\n"
    with serving([redirect], [b"HTTP/1.1 500 X\r\n\r\n"]) as (target, received):
        assert probes.probe(replace(target, path="/", as_visitor=True)).status == 500
    assert "Cookie: a=b=; c=d\r\n" in received[1]


def test_redirect_loop_does_not_pass() -> None:
    with serving(*[[b"HTTP/1.1 301 X\r\nLocation: https://a.test/\r\n\r\n"]] * probes.MAX_REQUESTS) as (target, _):
        result = probes.probe(replace(target, path="/", host="a.test", as_visitor=True))
    assert "redirects" in result.output
    assert not passes_route(result.status, allows_400=False)
