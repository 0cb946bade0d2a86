"""Test what a worker verifies in Consul before it starts a service with a volume."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.common.consul import Consul, ConsulError
from nexus_agents.common.runtime import Event
from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import Replicas, VolumeMount
from nexus_agents.worker import systemd
from nexus_agents.worker.volumes import guards
from nexus_agents.worker.volumes.guards import ASSIGNMENTS_TIMEOUT, VolumeHistory
from tests.support.messages import make_spec

DB = make_spec("db", volumes=(VolumeMount(source="data", target="/data"),))
MARKER_KEY = keys.VOLUME_MARKERS.of("w1", "data")


class FakeConsul(Consul):
    """A fake KV store. `keys` maps each key to its modify index, or is None while Consul is unreachable."""

    def __init__(self) -> None:
        super().__init__(None)
        self.keys: dict[str, int] | None = {keys.ASSIGNMENTS.of("w1"): 7}

    def clone(self) -> FakeConsul:
        return self

    def get(self, path: str, timeout: float | None = None) -> tuple[int, Any]:  # noqa: ARG002 (an override)
        key, _, query = path.removeprefix("/v1/kv/").partition("?")
        assert query == "consistent"  # a server that has just restarted may return stale data
        if self.keys is None:
            raise ConsulError("unreachable")
        return 0, [{"Key": key, "ModifyIndex": self.keys[key]}] if key in self.keys else None

    def put(self, path: str, body: object = None, timeout: float | None = None) -> Any:
        assert self.keys is not None
        assert (body, timeout) == (True, None)
        self.keys[path.removeprefix("/v1/kv/")] = 9


class Host:
    """A worker whose agent has just started."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.missing, self.consul = 1000.0, list[str](), FakeConsul()
        monkeypatch.setattr(guards, "now", lambda: self.now)
        monkeypatch.setattr(systemd, "missing_volumes", lambda _: self.missing)
        self.history = VolumeHistory(self.consul, "w1", Event())

    def start_blocker(self, index: int = 7, **fields: Any) -> str:
        """Return the start blocker after both queries have completed: the assignment's, then the volume marker's."""
        for _ in range(2 if self.consul.keys is not None else 0):
            self.history.start_blocker(replace(DB, **fields), index)
            self.history.sync()
        return self.history.start_blocker(replace(DB, **fields), index)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(monkeypatch)


def test_stale_assignment_blocks_service_with_volume(host: Host) -> None:
    """A backup may have been restored on another host while this one was down."""
    assert "moved to another host" in host.start_blocker(index=6)
    assert host.start_blocker(index=7) == ""
    assert host.start_blocker(index=6, volumes=()) == ""


def test_service_starts_after_timeout_without_managers(host: Host) -> None:
    host.consul.keys = None
    assert "moved to another host" in host.start_blocker()
    host.now += ASSIGNMENTS_TIMEOUT
    assert host.start_blocker() == ""


def test_missing_volume_is_created_only_if_new(host: Host) -> None:
    """Once the service has run, a missing directory blocks the start. Volumes of `replicas: all` are exempt."""
    host.missing = ["data"]
    for missing in (["data"], []):
        host.missing = missing
        assert host.start_blocker() == ""
        host.history.record_in_use([DB])
        host.history.sync()
    host.missing = ["data"]
    assert "/var/lib/nexus-volumes/data is not on this host, which has had data there" in host.start_blocker()
    assert host.start_blocker(replicas=Replicas(all=True)) == ""
    assert host.consul.keys is not None
    del host.consul.keys[MARKER_KEY]  # volume.remove
    host.history.record_in_use([])
    host.history.sync()
    assert host.start_blocker() == ""


def test_used_volume_is_not_new_before_marker_is_written(host: Host) -> None:
    """Consul becomes unreachable before the service's first run is recorded."""
    host.missing = ["data"]
    assert host.start_blocker() == ""
    host.missing = []
    host.history.record_in_use([DB])
    host.missing, host.consul.keys = ["data"], None
    assert host.start_blocker() == "checking with Consul whether volume data is new"


def test_missing_volume_is_never_created_without_consul(host: Host) -> None:
    """Only Consul knows whether the host had data, so no timeout applies."""
    host.missing, host.consul.keys = ["data"], None
    host.now += 10 * ASSIGNMENTS_TIMEOUT
    assert host.start_blocker() == "checking with Consul whether volume data is new"


def test_volumes_of_replicas_all_are_recorded(host: Host) -> None:
    """The primary chooses among these hosts if the service changes to a single replica."""
    host.history.record_in_use([replace(DB, replicas=Replicas(all=True))])
    host.history.sync()
    assert MARKER_KEY in (host.consul.keys or {})
