"""What `status` says about the protection of writes, and about a copy that is too slow for them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.health import queries
from fabfile.health.standbys import protection_notes, standby_json, standby_notes, standby_rows
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.failover import FailoverState, LeaseReport
from nexus_agents.protocol.network import Barrier, NetworkTable, TableVersion
from nexus_agents.protocol.standby import StandbyHealth, StandbyRecord, StandbyReport, evaluate_standbys
from tests.support.kv_views import kv_view
from tests.support.samples.drill_cluster import CLUSTER

NOW = 1000


def evaluate(barrier: Barrier | None = None, *, is_async: bool = False, request: LeaseReport | None = None) -> StandbyHealth:
    record = StandbyRecord(generation=2, active="w1", standby="w2", volumes=("data",), is_async=is_async)
    table = NetworkTable(version=TableVersion(), hosts={}, services={}, barriers={"shop": barrier} if barrier else {})
    messages = {
        keys.STANDBY_RECORDS.of("shop"): record,
        keys.STANDBY_REPORTS.of("w1", "shop"): StandbyReport(standby="w2", at=NOW, equal_at=NOW),
        keys.FAILOVERS.of("shop"): FailoverState(generation=2, round=1, in_sync=request is None),
        keys.LEASE_REPORTS.of("w1", "shop"): request,
        keys.NETWORK_TABLE: table,
    }
    [standby] = evaluate_standbys(kv_view({key: to_data(message) for key, message in messages.items() if message}), NOW)
    return standby


@pytest.mark.parametrize(
    ("barrier", "is_async", "shown"),
    [
        (Barrier(host="w1"), False, "protected"),
        (Barrier(host="w1", holds_responses=False), True, "async"),
        (None, False, "not protected"),
    ],
)
def test_writes_are_protected_once_the_table_holds_responses(barrier: Barrier | None, is_async: bool, shown: str) -> None:
    standby = evaluate(barrier, is_async=is_async)
    assert (standby_json(standby)["protects_writes"], standby_rows([standby])[0][-1]) == (shown == "protected", shown)
    assert (len(list(protection_notes([standby]))), standby.problem) == (shown == "not protected", "")


@pytest.mark.parametrize(("release", "is_protected"), [((0, 7), False), ((0, 8), True)])
def test_old_load_balancer_protects_nothing(
    monkeypatch: pytest.MonkeyPatch, release: tuple[int, int], is_protected: bool
) -> None:
    monkeypatch.setattr(queries, "fetch_versions", lambda hosts: {host.name: release for host in hosts})
    session: Any = SimpleNamespace(cluster=CLUSTER, select=list)
    [standby] = queries.check_balancers(session, [evaluate(Barrier(host="w1"))], ())
    assert (standby.protects_writes, "lb1" in "".join(protection_notes([standby]))) == (is_protected, not is_protected)


@pytest.mark.parametrize(("seconds", "is_problem"), [(20, False), (90, True)])
def test_slow_copy_becomes_a_problem_after_a_minute(seconds: int, is_problem: bool) -> None:
    standby = evaluate(request=LeaseReport(generation=2, round=1, slow_since=NOW - seconds))
    assert (standby.slow_for, standby.can_take_over, bool(standby.problem)) == (seconds, False, is_problem)
    [text] = filter(None, (standby.problem, *standby_notes([standby])))
    assert "too slow for the writes for " in text


def test_slow_copy_of_an_earlier_generation_is_ignored() -> None:
    assert evaluate(request=LeaseReport(generation=1, round=1, slow_since=1)).slow_for is None
