"""Tests of the fenced lock: only a committed fenced write extends the lease, and a session renewal does not.

These cases need a real Consul server. The others are in tests/unit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nexus_agents.common.consul import Consul, ConsulError, encode_value
from nexus_agents.orchestrator.election.lock import FencedLock
from nexus_agents.protocol import keys
from tests.support.consul.real_api import real_consul


class _RacingConsul(Consul):
    """A client on which the session `other` takes and releases the lock just before the next transaction."""

    other = ""

    def transact(self, operations: Sequence[Mapping[str, Any]], timeout: float | None = None) -> int:
        if other := self.other:
            self.other = ""
            for verb in ("lock", "unlock"):
                super().transact([{"Verb": verb, "Key": keys.PRIMARY_LOCK, "Value": encode_value(None), "Session": other}])
        return super().transact(operations, timeout)


def test_acquire_fails_if_the_lock_changed_hands_meanwhile(tmp_path: Path) -> None:
    """Otherwise a request in flight could take the lock too soon after a live primary lost its session."""
    with real_consul(tmp_path) as server:
        consul = _RacingConsul(None, f"127.0.0.1:{server.port}", 60)
        session_id, other = (str(consul.put("/v1/session/create", {"LockDelay": "4s"})["ID"]) for _ in range(2))
        lock = FencedLock(consul, SimpleNamespace(id=session_id), "m1", tmp_path / "epoch")  # type: ignore[arg-type]
        lock.acquire()
        lock.resign("stopped")
        consul.other = other
        with pytest.raises(ConsulError) as error:
            lock.acquire()
        assert (error.value.code, lock.held) == (409, False)
        lock.acquire()
        assert lock.held
