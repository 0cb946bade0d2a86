"""Tests of how the primary handles drains and pauses, and of a drained manager's role in the election."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nexus_agents.common.consul import parse_view
from nexus_agents.common.runtime import format_utc, now, wall_time
from nexus_agents.orchestrator.agent import DRAINED_DELAY
from nexus_agents.orchestrator.maintenance import active_pauses
from nexus_agents.orchestrator.notices import read_notices
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.hosts import Drain, HostRequestStatus, RemainingReason
from nexus_agents.protocol.reports import WorkerReport

from .test_cluster_view import FakeStore, check, entry, make_primary, make_view, report, run_cycles, spec


def drained(host: str) -> dict[str, Any]:
    return entry(keys.DRAINS.of(host), Drain(reason="a new disk", requested_by="ann@laptop"))


def reported(host: str, *services: str) -> dict[str, Any]:
    return entry(keys.REPORTS.of(host), WorkerReport(epoch=3, services={name: report() for name in services}))


def test_drain_moves_the_service_and_reports_status_and_events(tmp_path: Path) -> None:
    store = FakeStore({keys.ASSIGNMENTS.of("w0"): Assignment(epoch=2, services={"web": spec()})})
    watches: dict[str, Any] = {"reports": [reported("w0", "web")], "health": [check("w0", "web")]}
    orchestrator = make_primary(store, tmp_path, {"web": spec()}, hosts=[drained("w0")], **watches)
    run_cycles(orchestrator, store)
    assert store.placed() == {"w0": {"web"}, "w1": {"web"}}
    status = store.values[keys.HOST_REQUEST_STATUS]["requests"]["w0/drained"]
    assert status["text"] == "w0 is drained: a new disk (ann@laptop)"
    assert status["remaining"] == {
        "web": {"reason": "until it is ready on w1 (starting)", "stuck": False, "code": RemainingReason.REPLACEMENT_STARTING}
    }
    assert [e["kind"] for e in store.events()] == ["drained", "place"]
    orchestrator._view._on_entries(keys.HOST_REQUESTS, None)
    run_cycles(orchestrator, store)
    assert store.values[keys.HOST_REQUEST_STATUS] == {"requests": {}, "missing_replicas": {}}
    assert "w0 is no longer drained" in [e["text"] for e in store.events()]


def test_replica_shortfall_caused_by_a_drain_is_reported(tmp_path: Path) -> None:
    """A deploy must not wait for an instance that no worker can run."""
    store = FakeStore()
    run_cycles(make_primary(store, tmp_path, {"web": spec("r1", 3)}, hosts=[drained("w0")]), store)
    assert store.values[keys.HOST_REQUEST_STATUS]["missing_replicas"] == {"web": 1}
    assert store.placed() == {"w1": {"web"}, "w2": {"web"}}


def paused(host: str, until: object) -> dict[str, Any]:
    return entry(keys.PAUSES.of(host), {"until": until, "reason": "new kernels", "requested_by": ""})


def test_cluster_pause_stops_placement_until_it_expires(tmp_path: Path) -> None:
    """The pause is reported once, and the drain status is retained."""
    store = FakeStore(
        {
            keys.HOST_REQUEST_STATUS: {
                "requests": {"w2/drained": {"text": "w2 is drained", "remaining": {}}},
                "missing_replicas": {"web": 1},
            }
        }
    )
    until = wall_time() + 60
    orchestrator = make_primary(store, tmp_path, {"web": spec()}, hosts=[paused("all", until), drained("w2")])
    run_cycles(orchestrator, store)
    assert store.placed() == {}
    status = store.values[keys.HOST_REQUEST_STATUS]
    assert (set(status["requests"]), status["missing_replicas"]) == ({"all/paused", "w2/drained"}, {"web": 1})
    [event] = store.events()
    assert event["text"] == f"placement is paused until {format_utc(until)}: new kernels"
    orchestrator._view._on_entries(keys.HOST_REQUESTS, [paused("all", wall_time() - 1), drained("w2")])
    run_cycles(orchestrator, store)
    assert store.placed() == {"w0": {"web"}}
    assert "placement has resumed" in [e["text"] for e in store.events()]


@pytest.mark.parametrize("until", [None, "soon", 1e15, float("inf"), 0, True])
def test_pause_without_a_valid_end_is_ignored(until: object) -> None:
    """An invalid value must not disable self-healing forever."""
    assert active_pauses(parse_view([paused("all", until)]).all(keys.PAUSES), 1e9) == {}


def test_drain_is_acknowledged_once_without_any_services(tmp_path: Path) -> None:
    store = FakeStore()
    run_cycles(make_primary(store, tmp_path, None, hosts=[drained("m2")]), store)
    assert list(store.values[keys.HOST_REQUEST_STATUS]["requests"]) == ["m2/drained"]
    assert len(store.sizes) == 1


@pytest.mark.parametrize("value", [b"no json", 7, [], {"allow_downtime": "yes"}, {"reason": None}])
def test_corrupt_drain_is_read_as_a_drain_without_downtime(value: object) -> None:
    [drain] = parse_view([entry(keys.DRAINS.of("w1"), value)]).all(keys.DRAINS).values()
    assert drain == Drain()


@pytest.mark.parametrize("stored", [None, 7, [], {"requests": 3}, {"requests": {"w1/drained": 3}, "missing_replicas": []}])
def test_corrupt_host_request_status_is_read_as_empty(stored: object) -> None:
    assert read_notices(FakeStore({keys.HOST_REQUEST_STATUS: stored})).maintenance == HostRequestStatus()  # type: ignore[arg-type]


def test_drained_manager_yields_the_lock_for_a_limited_time(tmp_path: Path) -> None:
    """It takes the lock if no other manager has done so after DRAINED_DELAY."""
    manager = make_primary(FakeStore(), tmp_path, None)
    manager._view, manager._preferred = make_view(lock=None, hosts=[drained("m1")]), None
    manager._no_candidate_until, manager._lock_free_since = float("-inf"), now()
    assert manager._should_yield_lock(holds_lock=False)
    assert not manager._should_yield_lock(holds_lock=True)
    manager._lock_free_since = now() - DRAINED_DELAY - 0.1
    assert not manager._should_yield_lock(holds_lock=False)
