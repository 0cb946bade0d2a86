"""The dashboard's collector, against a real SSH server and a real Consul on this machine."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event, Thread

import pytest

from fabfile.chaos.report import files
from fabfile.common.errors import HostError
from fabfile.dashboard.collector import Collector, SharedState, select_status
from fabfile.dashboard.model.metrics import REQUESTS_METRIC
from fabfile.dashboard.model.state import DashboardState
from fabfile.doctor.collect import OperatorFiles
from fabfile.health.model import ConsulStatus
from fabfile.ssh.fleet import Fleet
from fabfile.ssh.remote import Remote
from fabfile.workspace.vault.store import Vault
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.monitoring import MetricsHistory
from tests.sim.consul_model.backends import RealConsul
from tests.support.consul.real_api import Api, real_consul
from tests.support.hosts.loopback_sshd import make_remote, sshd
from tests.support.samples import drill_records
from tests.support.samples.cluster import make_cluster


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield server


@pytest.fixture
def shared(consul: RealConsul, tmp_path: Path) -> Iterator[SharedState]:
    """The shared state, updated by a collector for one host."""
    with sshd() as server:
        cluster = make_remote(server, tmp_path).cluster
        state = SharedState(DashboardState(cluster))
        with Fleet(cluster) as fleet:
            fleet["m1"].http = Api(consul)  # type: ignore[assignment]
            collector = Collector(fleet, state, lambda: (OperatorFiles(), False))
            collector.start()
            yield state
            collector.stop()


def wait_for_state(shared: SharedState, condition: Callable[[DashboardState], object], seconds: float) -> None:
    """Wait up to `seconds` for the condition."""
    start, version = time.monotonic(), -1
    while not condition(shared.current):
        remaining = start + seconds - time.monotonic()
        assert remaining > 0, shared.current
        version = shared.wait(version, remaining)


def test_new_event_reaches_the_shared_state(shared: SharedState, consul: RealConsul) -> None:
    """Each event appears once, in order."""
    event = {"at": time.time(), "epoch": 1, "host": "m1", "session": "s", "kind": "place", "text": "first"}
    consul.call("PUT", f"/v1/kv/{keys.EVENTS}000001-000001", event)
    wait_for_state(shared, lambda state: state.events and state.status and state.status.leader, 30)
    consul.call("PUT", f"/v1/kv/{keys.EVENTS}000001-000002", {**event, "text": "second"})
    wait_for_state(shared, lambda state: len(state.events) == 2, 30)
    assert [logged.event.text for logged in shared.current.events] == ["first", "second"]
    consul.call("DELETE", f"/v1/kv/{keys.EVENTS}?recurse")


def test_changed_check_reaches_the_shared_state(shared: SharedState, consul: RealConsul) -> None:
    """An unmanaged service fails, which causes no cluster event."""
    check = {"CheckID": "c", "Name": "c", "TTL": "1h", "Status": "passing"}
    consul.call("PUT", "/v1/agent/service/register", {"Name": "other", "ID": "other", "Check": check})
    wait_for_state(shared, lambda state: state.status and state.status.unmanaged_services.get("other") == (1, 1), 30)
    consul.call("PUT", "/v1/agent/check/update/c", {"Status": "critical"})
    wait_for_state(shared, lambda state: state.status and state.status.unmanaged_services["other"] == (0, 1), 30)
    consul.call("PUT", "/v1/agent/service/deregister/other")


def test_host_reading_and_diagnostics_are_collected(shared: SharedState) -> None:
    """This also works for a host that was never deployed."""
    wait_for_state(shared, lambda state: state.host_readings.get("m1") and state.diagnostics, 60)
    reading = shared.current.host_readings["m1"]
    assert reading.vitals
    assert reading.vitals.load is not None
    assert json.dumps(reading.error) == '""'


def test_token_created_by_the_first_deploy_is_picked_up(consul: RealConsul, tmp_path: Path) -> None:
    """The first deploy may run while the page is open. Without its token, Consul would deny all requests."""
    with sshd() as server:
        cluster = make_remote(server, tmp_path).cluster
        with Fleet(cluster) as fleet:
            fleet["m1"].http = Api(consul)  # type: ignore[assignment]
            shared = SharedState(DashboardState(cluster))
            collector = Collector(fleet, shared, lambda: (OperatorFiles(), False))
            collector.start()
            wait_for_state(shared, lambda state: state.diagnostics, 60)
            assert fleet["m1"].token is None
            token = Vault(cluster.state).ensure(cluster).management
            collector.refresh()
            wait_for_state(shared, lambda _: fleet["m1"].token == token, 30)
            collector.stop()


def test_cpu_history_is_loaded_with_the_full_check(shared: SharedState, consul: RealConsul) -> None:
    consul.call(
        "PUT",
        f"/v1/kv/{keys.METRICS}m1",
        to_data(MetricsHistory(at=1, step=300, cpu=(5, None, 7), memory=(), disk=(), load=(), received=(), sent=())),
    )
    wait_for_state(shared, lambda state: state.diagnostics, 60)
    assert shared.current.cpu_history == {"m1": (5, None, 7)}


def test_drill_report_is_loaded_even_if_the_full_check_fails(monkeypatch: pytest.MonkeyPatch, shared: SharedState) -> None:
    monkeypatch.setattr("fabfile.dashboard.collector.collect_diagnostics", lambda *_: 1 / 0)
    wait_for_state(shared, lambda state: state.diagnostics or state.diagnostics_error, 60)
    record = drill_records.passed()
    files.save_record(shared.current.cluster.state / "drills", record)
    wait_for_state(shared, lambda state: [(run.drill, bool(run.page)) for run in state.drills] == [(record.drill, True)], 30)


def test_status_with_a_leader_is_preferred_until_it_expires() -> None:
    """A partitioned manager must not override the others."""
    with_leader, without_leader = ConsulStatus("m1", "m1"), ConsulStatus("m2")
    statuses = {"m1": (100.0, with_leader), "m2": (104.0, without_leader)}
    assert select_status(statuses, 105.0) == (100.0, with_leader)
    assert select_status(statuses, 116.0) == (104.0, without_leader)


def test_traffic_is_cleared_when_load_balancers_are_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stale numbers would suggest that users are still being served."""
    monkeypatch.setattr("fabfile.dashboard.collector._TRAFFIC_POLL_INTERVAL", 0.1)
    cluster, requests = make_cluster(lb1="loadbalancer"), list[str]()
    failing = Event()

    def read_metrics(remote: Remote) -> str:
        requests.append(remote.host.name)
        if failing.is_set():
            raise HostError(remote.host.name, "no answer")
        return f'{REQUESTS_METRIC}{{service="web",code="2xx"}} {len(requests)}'

    shared = SharedState(DashboardState(cluster))
    collector = Collector(Fleet(cluster), shared, lambda: (OperatorFiles(), False))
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
    monkeypatch.setattr("fabfile.dashboard.collector._TRAFFIC_POLL_INTERVAL", 0.01)
    cluster, polls, rates = make_cluster(lb1="loadbalancer"), iter(range(100)), list[float]()
    collector = Collector(Fleet(cluster), SharedState(DashboardState(cluster)), lambda: (OperatorFiles(), False))
    monkeypatch.setattr(collector, "_store_traffic", lambda traffic: rates.append(traffic["web"].requests))

    def read_metrics(_: Remote) -> str:
        if len(rates) == 10:
            collector.stop()
        return f'{REQUESTS_METRIC}{{service="web",code="2xx"}} {next(polls) // 2}'

    collector._poll_traffic(read_metrics)
    assert min(rates) > 0


def test_failed_full_check_shows_its_error_until_one_succeeds(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("fabfile.dashboard.collector.collect_diagnostics", lambda *_: 1 / 0)
        shared = request.getfixturevalue("shared")
        wait_for_state(shared, lambda state: "ZeroDivisionError" in state.diagnostics_error, 30)
    wait_for_state(shared, lambda state: state.diagnostics and not state.diagnostics_error, 60)


def test_new_problem_triggers_one_more_full_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a unit that was just starting would be shown as a problem for a minute."""
    monkeypatch.setattr("fabfile.dashboard.collector._SETTLE_DELAY", 0.0)
    cluster, results = make_cluster(m1="manager"), [{("units", "m1")}] * 3
    collector = Collector(Fleet(cluster), SharedState(DashboardState(cluster)), lambda: (OperatorFiles(), False))
    monkeypatch.setattr(collector, "_update_diagnostics", results.pop)
    monkeypatch.setattr(collector._refresh_requested, "wait", lambda _: collector.stop())
    collector._poll_diagnostics()
    assert len(results) == 1
