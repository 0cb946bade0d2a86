"""Test a start-first restart with the command's logic, the primary's loop and a real Consul server."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count

import pytest

from fabfile.common.errors import HostError, InputError
from fabfile.health.queries import require_not_stopped
from fabfile.health.services_parser import KV_PREFIXES
from fabfile.operations.services.restart import RestartState, follow_restart, parse_restart_state
from nexus_agents.orchestrator.restarts import FAILURE_RETENTION, RestartTracker
from nexus_agents.protocol import keys
from nexus_agents.protocol.reports import InstanceState, WorkerReport
from nexus_agents.protocol.rollouts import RestartRequest, RolloutFailure
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_network import FIRST, HOSTS, Primary, service
from tests.support.consul.kv_entries import from_api
from tests.support.kv_views import kv_view
from tests.support.messages import make_instance_report

server, primary = test_network.server, test_network.primary
KEY = keys.RESTART_REQUESTS.of("web")


def read(primary: Primary) -> RestartState:
    entries = [entry for entry in from_api(primary.consul.get("/v1/kv/?recurse")[1]) if entry.key.startswith(KV_PREFIXES)]
    return parse_restart_state("web", kv_view(entries), primary.consul.get("/v1/health/state/any")[1])


def restart(primary: Primary, replicas: int, step: Callable[[], object]) -> list[str]:
    """Deploy and restart the service, with one `step` of the cluster between readings. Return the printed lines."""

    def readings() -> Iterator[RestartState]:
        while True:
            state = read(primary)
            assert (state.service.passing, state.in_place_reason) == (replicas, "")
            yield state
            step()

    def cancel() -> None:
        primary.server.call("DELETE", f"/v1/kv/{KEY}")

    primary.deploy(service("web", replicas))
    primary.report()
    primary.put(KEY, RestartRequest(id="a"))
    lines: list[str] = []
    follow_restart("a", readings(), cancel, lines.append, count(step=10.0).__next__)
    return lines


def report_crashing_replacements(primary: Primary) -> None:
    reports = {
        name: make_instance_report(
            address=spec.address,
            passing=not spec.restart_id,
            state=InstanceState.CRASH_LOOP if spec.restart_id else InstanceState.RUNNING,
            failures=5 if spec.restart_id else 0,
        )
        for name, spec in primary.assigned().items()
    }
    primary.put(keys.REPORTS.of("m1"), WorkerReport(services=reports))
    primary.run()


def test_each_instance_is_replaced_once_despite_failovers(primary: Primary) -> None:
    def step() -> None:
        primary.fail_over()
        primary.report()

    assert sum("restarted" in line for line in restart(primary, 2, step)) == 3
    assert [spec.restart_id for spec in primary.assigned().values()] == ["a", "a"]
    assert (primary.get(KEY), primary.get(keys.ROLLOUTS.of("web")), read(primary).draining) == (None, None, False)


def test_a_long_drain_is_reported_once(primary: Primary) -> None:
    restart(primary, 1, primary.report)
    done, lines = read(primary), list[str]()
    follow_restart("a", iter([*[replace(done, draining=True)] * 3, done]), lambda: None, lines.append)
    assert ["waiting" in line for line in lines] == [False, True, False]


def test_a_crashing_replacement_is_removed(primary: Primary) -> None:
    with pytest.raises(HostError, match=r"web\.2 on m1 crashed"):
        restart(primary, 1, lambda: report_crashing_replacements(primary))
    assert (primary.addresses(), primary.get(KEY)) == ({"web": FIRST}, None)


def test_a_restart_without_progress_is_canceled(primary: Primary) -> None:
    with pytest.raises(HostError):
        restart(primary, 1, primary.run)
    assert (primary.addresses(), primary.get(KEY)) == ({"web": FIRST}, None)


def test_the_primary_ends_a_failed_restart_without_the_command(primary: Primary) -> None:
    primary.deploy(service("web"))
    primary.put(KEY, RestartRequest(id="a"))
    for _ in range(2):
        report_crashing_replacements(primary)
    assert (primary.addresses(), primary.get(KEY)["failure"]["cause"]) == ({"web": FIRST}, "crashed")


def test_a_failure_expires() -> None:
    tracker, requests = (
        RestartTracker(),
        {"web": (7, RestartRequest(id="a", failure=RolloutFailure(host="w1", instance="web")))},
    )
    assert tracker.update(requests, {"web": service("web")}, {}, 0.0) == []
    assert {"Verb": "delete", "Key": KEY} in tracker.update(requests, {"web": service("web")}, {}, FAILURE_RETENTION)


@pytest.mark.parametrize(("memory", "in_place"), [(230, False), (231, True)])
def test_restart_is_in_place_where_two_copies_do_not_fit(primary: Primary, memory: int, in_place: bool) -> None:
    primary.put(keys.DESIRED_HOSTS, replace(HOSTS, hosts={"m1": replace(HOSTS.hosts["m1"], allocatable_mb=460)}))
    primary.deploy(service("web", memory_mb=memory))
    primary.report()
    assert bool(read(primary).in_place_reason) is in_place


def test_requests_that_cannot_be_served_are_deleted(primary: Primary) -> None:
    for name, request in {"web": RestartRequest(id="a"), "removed": RestartRequest(id="a"), "api": "damaged"}.items():
        primary.put(keys.RESTART_REQUESTS.of(name), request)
    primary.deploy(service("web", in_place=True), service("api"))
    assert not primary.consul.get(f"/v1/kv/{keys.RESTART_REQUESTS}?keys")[1]
    assert read(primary).in_place_reason


def test_stopped_service_is_refused_with_the_command_that_resumes_it(primary: Primary) -> None:
    primary.deploy(service("web", 0))
    require_not_stopped(read(primary).service)
    primary.put(keys.STOPS + "web", {})
    with pytest.raises(InputError) as caught:
        require_not_stopped(read(primary).service)
    assert "service.start web" in caught.value.hint
