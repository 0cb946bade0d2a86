"""The dashboard's collector."""

from __future__ import annotations

import time
from collections.abc import Callable
from threading import Event, Thread

import pytest

from fabfile.common.errors import HostError
from fabfile.health.model import ConsulStatus
from fabfile.observe.dashboard.collector import Collector, SharedState, select_status
from fabfile.observe.dashboard.model.metrics import REQUESTS_METRIC
from fabfile.observe.dashboard.model.state import DashboardState
from fabfile.observe.doctor.collect import OperatorFiles
from fabfile.session.context import Session
from fabfile.session.ssh.remote import Remote
from tests.support.samples.cluster import make_cluster


def wait_for_state(shared: SharedState, condition: Callable[[DashboardState], object], seconds: float) -> None:
    """Wait up to `seconds` for the condition."""
    start, version = time.monotonic(), -1
    while not condition(shared.current):
        remaining = start + seconds - time.monotonic()
        assert remaining > 0, shared.current
        version = shared.wait(version, remaining)


def test_status_with_a_leader_is_preferred_until_it_expires() -> None:
    """A partitioned manager must not override the others."""
    with_leader, without_leader = ConsulStatus("m1", "m1"), ConsulStatus("m2")
    statuses = {"m1": (100.0, with_leader), "m2": (104.0, without_leader)}
    assert select_status(statuses, 105.0) == (100.0, with_leader)
    assert select_status(statuses, 116.0) == (104.0, without_leader)


def test_traffic_is_cleared_when_load_balancers_are_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stale numbers would suggest that users are still being served."""
    monkeypatch.setattr("fabfile.observe.dashboard.collector._TRAFFIC_POLL_INTERVAL", 0.1)
    cluster, requests = make_cluster(lb1="loadbalancer"), list[str]()
    failing = Event()

    def read_metrics(remote: Remote) -> str:
        requests.append(remote.host.name)
        if failing.is_set():
            raise HostError(remote.host.name, "no answer")
        return f'{REQUESTS_METRIC}{{service="web",code="2xx"}} {len(requests)}'

    shared = SharedState(DashboardState(cluster))
    collector = Collector(Session(cluster), shared, lambda: (OperatorFiles(), False))
    thread = Thread(target=collector._poll_traffic, args=(read_metrics,))
    thread.start()
    try:
        wait_for_state(shared, lambda state: state.traffic and state.traffic["web"].requests > 0, 30)
        failing.set()
        wait_for_state(shared, lambda state: state.traffic == {}, 30)
    finally:
        collector.stop()
        thread.join()


def test_steady_traffic_is_never_shown_as_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    """A load balancer's counters may change only at every second poll."""
    monkeypatch.setattr("fabfile.observe.dashboard.collector._TRAFFIC_POLL_INTERVAL", 0.01)
    cluster, polls, rates = make_cluster(lb1="loadbalancer"), iter(range(100)), list[float]()
    collector = Collector(Session(cluster), SharedState(DashboardState(cluster)), lambda: (OperatorFiles(), False))
    monkeypatch.setattr(collector, "_store_traffic", lambda traffic: rates.append(traffic["web"].requests))

    def read_metrics(_: Remote) -> str:
        if len(rates) == 10:
            collector.stop()
        return f'{REQUESTS_METRIC}{{service="web",code="2xx"}} {next(polls) // 2}'

    collector._poll_traffic(read_metrics)
    assert min(rates) > 0


def test_new_problem_triggers_one_more_full_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a unit that was just starting would be shown as a problem for a minute."""
    monkeypatch.setattr("fabfile.observe.dashboard.collector._SETTLE_DELAY", 0.0)
    cluster, results = make_cluster(m1="manager"), [{("units", "m1")}] * 3
    collector = Collector(Session(cluster), SharedState(DashboardState(cluster)), lambda: (OperatorFiles(), False))
    monkeypatch.setattr(collector, "_update_diagnostics", results.pop)
    monkeypatch.setattr(collector._refresh_requested, "wait", lambda _: collector.stop())
    collector._poll_diagnostics()
    assert len(results) == 1
