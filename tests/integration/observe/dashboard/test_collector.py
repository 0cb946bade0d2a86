"""The dashboard's collector.

These cases need a real Consul server. The others are in tests/unit.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.chaos.report import files
from fabfile.observe.dashboard.collector import Collector, SharedState
from fabfile.observe.dashboard.model.state import DashboardState
from fabfile.observe.doctor.collect import OperatorFiles
from fabfile.session.context import Session
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.monitoring import MetricsHistory
from tests.sim.consul_model.backends import RealConsul
from tests.support.consul.real_api import Api, real_consul
from tests.support.hosts.loopback_sshd import make_remote, sshd
from tests.support.samples import drill_records
from tests.unit.observe.dashboard.test_collector import wait_for_state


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
        with Session(cluster) as session:
            session["m1"].http = Api(consul)  # type: ignore[assignment]
            collector = Collector(session, state, lambda: (OperatorFiles(), False))
            collector.start()
            yield state
            collector.stop()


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
        with Session(cluster) as session:
            session["m1"].http = Api(consul)  # type: ignore[assignment]
            shared = SharedState(DashboardState(cluster))
            collector = Collector(session, shared, lambda: (OperatorFiles(), False))
            collector.start()
            wait_for_state(shared, lambda state: state.diagnostics, 60)
            assert session["m1"].token is None
            token = Vault(cluster.state).ensure(cluster).management
            collector.refresh()
            wait_for_state(shared, lambda _: session["m1"].token == token, 30)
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
    monkeypatch.setattr("fabfile.observe.dashboard.collector.collect_diagnostics", lambda *_, **__: 1 / 0)
    wait_for_state(shared, lambda state: state.diagnostics or state.diagnostics_error, 60)
    record = drill_records.passed()
    files.save_record(shared.current.cluster.state / "drills", record)
    wait_for_state(shared, lambda state: [(run.drill, bool(run.page)) for run in state.drills] == [(record.drill, True)], 30)


def test_failed_full_check_shows_its_error_until_one_succeeds(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("fabfile.observe.dashboard.collector.collect_diagnostics", lambda *_, **__: 1 / 0)
        shared = request.getfixturevalue("shared")
        wait_for_state(shared, lambda state: "ZeroDivisionError" in state.diagnostics_error, 30)
    wait_for_state(shared, lambda state: state.diagnostics and not state.diagnostics_error, 60)
