"""Tests of the fenced lock: only a committed fenced write extends the lease, and a session renewal does not."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nexus_agents.common.consul import ConsulError, set_operation
from nexus_agents.orchestrator import agent
from nexus_agents.orchestrator.agent import POLL_INTERVAL, RETRY_DELAY, Orchestrator
from nexus_agents.orchestrator.election import lock as election_lock
from nexus_agents.orchestrator.election import session as election_session
from nexus_agents.orchestrator.election import term_log
from nexus_agents.orchestrator.election.lock import FencedLock, NotPrimaryError
from nexus_agents.orchestrator.election.promotion import PromotionRequest, PromotionTracker
from nexus_agents.orchestrator.election.session import Session
from nexus_agents.orchestrator.election.term_log import TERM_LOG_FILE, TermLog
from nexus_agents.orchestrator.election.waiting import HEARTBEAT_INTERVAL
from nexus_agents.protocol import keys
from nexus_agents.protocol.leadership import Event, EventKind
from nexus_agents.protocol.timing import LAN


class FakeCluster:
    """A fake Consul and clock.

    Without a quorum it still responds to reads and renewals, but commits nothing. `write_duration` is in seconds.
    """

    def __init__(self) -> None:
        self.at = 1000.0
        self.quorum, self.rejects, self.write_duration = True, False, 0.0
        self.written: list[list[Mapping[str, Any]]] = []
        self.requests: list[str] = []
        self.epoch: Any = None

    def clone(self) -> FakeCluster:
        return self

    def get(self, path: str) -> tuple[int, Any]:
        return 0, [{**set_operation(path.removeprefix("/v1/kv/"), self.epoch), "ModifyIndex": 0}]

    def put(self, path: str, *_: object, **__: object) -> Any:
        self.requests.append(path)
        return {"ID": "s-1"}

    def transact(self, operations: Iterable[Mapping[str, Any]], timeout: float | None = None) -> int:
        assert timeout == election_session.WRITE_TIMEOUT
        self.at += self.write_duration
        self.on_write()
        if not self.quorum:
            raise ConsulError("/v1/txn: TimeoutError")
        if self.rejects:
            raise ConsulError("failed session check", 409)
        self.written.append(list(operations))
        return 70 + len(self.written)

    def on_write(self) -> None:
        """Run while a write is in flight. Tests replace this hook."""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    cluster = FakeCluster()
    for module in (agent, election_lock, election_session):
        monkeypatch.setattr(module, "now", lambda: cluster.at)
    monkeypatch.setattr(term_log, "wall_time", lambda: 1_800_000_000 + cluster.at)
    return cluster


@pytest.fixture
def session(cluster: FakeCluster) -> Session:
    session = Session(cluster, "m1")  # type: ignore[arg-type]
    session._renew()
    return session


@pytest.fixture
def lock(cluster: FakeCluster, session: Session, tmp_path: Path) -> FencedLock:
    lock = FencedLock(cluster, session, "m1", tmp_path / "epoch", TermLog(tmp_path / TERM_LOG_FILE))  # type: ignore[arg-type]
    lock.acquire()
    return lock


def test_failed_caller_condition_does_not_drop_the_lock(cluster: FakeCluster, lock: FencedLock) -> None:
    """Consul lists the failed operations. The first two are the fence, and the others belong to the caller."""
    rejected = {2, 5}

    def reject() -> None:
        raise ConsulError("index is stale", 409, frozenset(rejected))

    cluster.on_write = reject  # type: ignore[method-assign]
    with pytest.raises(ConsulError):
        lock.write([{"Verb": "check-index", "Key": keys.VOLUMES.of("data"), "Index": 7}], [])
    assert lock.held
    rejected.add(1)
    with pytest.raises(NotPrimaryError):
        lock.write([], [])
    assert not lock.held


def test_session_renewal_does_not_extend_the_lease(cluster: FakeCluster, session: Session, lock: FencedLock) -> None:
    """A Consul leader that lost its quorum still accepts renewals."""
    cluster.quorum = False
    cluster.at += LAN.lease - 0.1
    session._renew()
    assert any("session/renew" in path for path in cluster.requests)
    assert lock.held
    cluster.at += 0.2
    session._renew()
    assert not lock.held
    with pytest.raises(NotPrimaryError):
        lock.heartbeat()


def test_heartbeat_extends_the_lease_from_the_start_of_the_write(cluster: FakeCluster, lock: FencedLock) -> None:
    """The commit proves only that the lock was held at some time after the write began."""
    cluster.at += 2.0
    cluster.write_duration = 0.9
    lock.heartbeat()
    fence, _, heartbeat = cluster.written[-1]
    assert (fence["Verb"], fence["Key"], fence["Session"]) == ("check-session", keys.PRIMARY_LOCK, "s-1")
    assert heartbeat["Key"] == keys.HEARTBEAT
    cluster.at = 1002.0 + LAN.lease - 0.1
    assert lock.held
    cluster.at = 1002.0 + LAN.lease
    assert not lock.held


def test_only_committed_writes_extend_the_lease(cluster: FakeCluster, lock: FencedLock) -> None:
    """A write that timed out may or may not have been committed."""
    cluster.at += 2.0
    lock.write([], [Event(kind=EventKind.PLACE, text="x")])
    cluster.at += 2.0
    cluster.quorum = False
    with pytest.raises(ConsulError):
        lock.write([], [])
    assert lock.held
    cluster.at += 1.0
    assert not lock.held


def test_every_write_checks_the_epoch_index(cluster: FakeCluster, lock: FencedLock) -> None:
    """One session can hold the lock in two epochs. A delayed write from the first epoch must be rejected."""
    lock.heartbeat()
    first = cluster.written[-1][1]
    assert first == {"Verb": "check-index", "Key": keys.EPOCH, "Index": 71}
    lock.drop()
    lock.acquire()
    lock.heartbeat()
    assert cluster.written[-1][1] == {**first, "Index": 73}


@pytest.mark.parametrize("committed", [True, False])
def test_resign_ends_the_term_before_the_unlock_is_sent(
    cluster: FakeCluster, lock: FencedLock, committed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another host may get the lock before the response arrives, or the response may be lost."""
    held = []
    monkeypatch.setattr(cluster, "on_write", lambda: held.append(lock.held))
    cluster.quorum = committed
    with contextlib.nullcontext() if committed else pytest.raises(ConsulError):
        lock.resign("stopped")
    assert held == [False]
    assert not lock.held
    if committed:
        assert [o["Verb"] for o in cluster.written[-1]] == ["check-session", "check-index", "unlock", "set"]


def test_term_log_records_start_extension_and_end(cluster: FakeCluster, lock: FencedLock, tmp_path: Path) -> None:
    def last_line() -> dict[str, Any]:
        newest: dict[str, Any] = json.loads((tmp_path / TERM_LOG_FILE).read_text().strip().split("\n")[-1])
        return newest

    first = last_line()
    assert (first["epoch"], first["session"], first["end_reason"]) == (1, "s-1", "")
    assert first["until"] - first["since"] == pytest.approx(LAN.lease, abs=0.5)
    cluster.at += 0.02
    lock.heartbeat()
    assert last_line()["until"] > first["until"]
    cluster.rejects = True
    with pytest.raises(NotPrimaryError):
        lock.heartbeat()
    assert last_line()["end_reason"] == "Consul rejected a write"
    cluster.rejects = False
    lock.acquire()
    lock.resign("stopped")
    assert (last_line()["epoch"], last_line()["end_reason"]) == (2, "resigned: stopped")


def test_lock_is_not_yielded_after_a_failed_handover_unlock(cluster: FakeCluster, lock: FencedLock) -> None:
    """The session may still hold the lock, so waiting ten seconds would leave the cluster without a primary."""
    orchestrator = object.__new__(Orchestrator)
    orchestrator._is_primary, orchestrator._lock, orchestrator._host = True, lock, "m1"
    orchestrator._promotions, orchestrator._preferred = PromotionTracker(), None
    orchestrator._no_candidate_until, orchestrator._lock_free_since = float("-inf"), float("inf")
    request = PromotionRequest(host="m2", index=5, ready_session="s-2")
    orchestrator._view = SimpleNamespace(  # type: ignore[assignment]
        can_be_primary=lambda _: True, promotion_request=lambda: request
    )
    cluster.quorum = False
    with pytest.raises(ConsulError):
        orchestrator._hand_over_if_requested(request)
    assert not orchestrator._is_primary
    assert not orchestrator._should_yield_lock(holds_lock=True)


def test_rejected_write_ends_the_lease_immediately(cluster: FakeCluster, lock: FencedLock) -> None:
    cluster.rejects = True
    with pytest.raises(NotPrimaryError):
        lock.heartbeat()
    assert not lock.held


def test_reacquired_lock_has_a_new_lease(cluster: FakeCluster, lock: FencedLock) -> None:
    lock.drop()
    assert not lock.held
    cluster.at += 1.0
    lock.acquire()
    cluster.at += LAN.lease - 0.1
    assert lock.held


def test_wait_time_ends_before_the_next_heartbeat(cluster: FakeCluster) -> None:
    """After a failed heartbeat the primary retries soon. A standby does so only while the lock is free."""
    orchestrator = object.__new__(Orchestrator)
    orchestrator._is_primary, orchestrator._heartbeat_at = True, cluster.at
    assert orchestrator._wait_time() == min(POLL_INTERVAL, HEARTBEAT_INTERVAL)
    cluster.at += HEARTBEAT_INTERVAL - 0.3
    assert orchestrator._wait_time() == pytest.approx(0.3)
    cluster.at += 5.0
    assert orchestrator._wait_time() == RETRY_DELAY
    orchestrator._is_primary = False
    for is_free, wait in ((False, POLL_INTERVAL), (True, RETRY_DELAY)):
        orchestrator._view = SimpleNamespace(is_lock_free=lambda is_free=is_free: is_free)  # type: ignore[assignment]
        assert orchestrator._wait_time() == wait


def test_one_heartbeat_timeout_does_not_end_the_lease(cluster: FakeCluster, lock: FencedLock) -> None:
    """The lease must cover a write that times out, the retry delay and the next write."""
    orchestrator = object.__new__(Orchestrator)
    orchestrator._is_primary, orchestrator._lock, orchestrator._heartbeat_at = True, lock, cluster.at
    orchestrator._view = SimpleNamespace(is_ready=lambda: False)  # type: ignore[assignment]
    cluster.at += orchestrator._wait_time()
    cluster.quorum, cluster.write_duration = False, election_session.WRITE_TIMEOUT
    with pytest.raises(ConsulError):
        orchestrator._tick()
    cluster.at += orchestrator._wait_time()
    cluster.quorum, cluster.write_duration = True, 0.1
    orchestrator._tick()
    assert lock.held


@pytest.mark.parametrize(("stored", "epoch"), [(None, 1), (7, 8), ("x", 1), ([1], 1), ({}, 1), (True, 1), (1e999, 1)])
def test_non_integer_stored_epoch_is_ignored(
    stored: Any, epoch: int, cluster: FakeCluster, session: Session, tmp_path: Path
) -> None:
    """A manual edit must not leave the cluster without a primary."""
    cluster.epoch = stored
    lock = FencedLock(cluster, session, "m1", tmp_path / "epoch")  # type: ignore[arg-type]
    lock.acquire()
    assert (lock.held, lock.epoch) == (True, epoch)


@pytest.mark.parametrize("response", [None, {}, [], "x"])
def test_session_thread_survives_a_malformed_response(
    cluster: FakeCluster, response: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the thread, this host would never create or renew a session again."""
    requests = []

    def put(path: str, *_: object, **__: object) -> Any:
        requests.append(path)
        if len(requests) > 4:
            session._stopped.set()
        return response

    monkeypatch.setattr(cluster, "put", put)
    monkeypatch.setattr(election_session, "RENEW_INTERVAL", 0.0)
    session = Session(cluster, "m1")  # type: ignore[arg-type]
    session.run()
    assert len(requests) > 4
