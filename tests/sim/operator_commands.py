"""Simulated operator commands."""

from __future__ import annotations

import base64
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode, from_data
from nexus_agents.protocol.hosts import Drain, Pause
from nexus_agents.protocol.rollouts import RestartRequest
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement

from .hosts import Host
from .scheduler import WALL_START
from .services import (
    BROKEN,
    JOB,
    LARGE_MB,
    LARGE_SERVICE,
    MANAGERS,
    ROUTED_SERVICES,
    START_FIRST_SERVICE,
    TTL_SERVICE,
    VOLUME,
    WORKERS,
    as_job,
    on_host_network,
    route,
    service,
    with_release,
    with_volume,
)

if TYPE_CHECKING:
    from .cluster import Cluster


RETRY_DELAY = 5.0  # seconds without a response after which a write is resent


Write = Callable[[], "tuple[str, Any] | None"]  # evaluated when sent, because it can depend on earlier writes


class Operator:
    """The operator's CLI. Writes are sent in order once there is a leader, and retried until they get a response."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._writes: list[Write] = []
        self.revision = 0

    def _submit(self, write: Write) -> None:
        self._writes.append(write)
        if len(self._writes) == 1:
            self._send(write)

    def _send(self, write: Write) -> None:
        """Send the write at the head of the queue, unless it has completed in the meantime."""
        if not self._writes or self._writes[0] is not write:
            return
        raft, delay = self._cluster.raft, 0.5
        if raft.has_working_leader() and raft.leader:
            if (entry := write()) is None:
                self._answered(write)
                return
            raft.submit(raft.leader, *entry, lambda *_: self._answered(write))
            delay = RETRY_DELAY
        self._cluster.scheduler.after(delay, lambda: self._send(write))

    def _answered(self, write: Write) -> None:
        if self._writes and self._writes[0] is write:
            del self._writes[0]
            if self._writes:
                self._send(self._writes[0])

    def write(self, key: str, value: Any) -> None:
        self._submit(lambda: put_entry(key, value))

    def delete(self, key: str) -> None:
        self._submit(lambda: ("transaction", [{"Verb": "delete", "Key": key}]))

    def publish(self, broken: bool = False) -> None:
        """Publish a new revision of services.yml. It also replaces one service with another, and may scale or break api."""
        self.revision += 1
        specs = [on_host_network(service("web", self.revision, all=True))]
        if self._cluster.pairs:
            specs += self._standby_services()
        elif len(self._cluster.hosts) > len(MANAGERS):
            count = 4 if self.revision % 4 in (1, 2) else 2  # more than the workers, or few enough for a surge
            specs += [service(f"preview{self.revision}", 1, "ttl")]
            api = with_release(service(START_FIRST_SERVICE, self.revision, min=count, max=count))
            specs += [replace(api, revision=api.revision + BROKEN) if broken else api, service(TTL_SERVICE, 1, "ttl")]
            specs += [with_release(with_volume(service("db", self.revision))), with_volume(service("backup", 1, "ttl"))]
            specs += [replace(service(LARGE_SERVICE, self.revision, min=3, max=3), memory_mb=LARGE_MB)]
            specs += [as_job(service(JOB, self.revision, "ttl", min=0, max=0))]
        self.write(keys.DESIRED_SERVICES, DesiredServices(services={s.name: s for s in specs}))

    def _standby_services(self) -> list[ServiceSpec]:
        """Return the services of a run with standby volumes. They are few, because planning dominates a run's cost."""
        first, second = self._cluster.pairs
        updated = with_release(with_volume(service(first.service, self.revision), first.volume))
        unchanged = with_volume(service(second.service, 1), second.volume)
        return [
            replace(updated, app=first.app, memory_mb=first.memory_mb),
            replace(with_volume(service("backup", 1, "ttl"), first.volume), app=first.app),
            replace(unchanged, app=second.app, memory_mb=second.memory_mb),
            # It can move to a standby, and take the memory that a takeover needs.
            replace(service(LARGE_SERVICE, self.revision), memory_mb=LARGE_MB),
        ]

    def restart(self) -> None:
        """Request a start-first restart, without waiting for it."""
        if not self._cluster.pairs:
            request = RestartRequest(id=f"{self._cluster.scheduler.now:.3f}")
            self.write(keys.RESTART_REQUESTS.of(START_FIRST_SERVICE), request)

    def move_volume(self) -> None:
        """Do the last step of `inv volume.move`, provided that no instance or pending assignment uses the volume."""
        self._submit(self._move)

    def _move(self) -> tuple[str, Any] | None:
        committed, key = self._cluster.raft.committed_state, keys.VOLUMES.of(VOLUME)
        if key not in committed.kv or self._cluster.pairs:
            return None
        source, workers = committed.kv[key].decoded()["host"], [self._cluster.hosts[name] for name in WORKERS]
        assigned = [
            committed.kv[k].decoded()["services"]
            for k in committed.prefixes.get(keys.ASSIGNMENTS, ())
            if k.endswith("/services")
        ]
        assigned += [
            agent._assignments.services if (agent := h.agents["worker"].agent) and agent._assignments else {"db": 0}
            for h in workers
        ]
        if any("db" in names or "backup" in names for names in (*assigned, *(h.units for h in workers))):
            return None
        host = next(name for name in WORKERS if name != source)
        self._cluster.log("operator", f"moves {VOLUME} from {source} to {host}")
        return put_entry(key, VolumePlacement(host=host))

    def hold_volume(self, seconds: float) -> None:
        """Prevent services from using the volume for `seconds`."""
        self._submit(lambda: self._hold("a backup"))
        self._cluster.scheduler.after(seconds, lambda: self._submit(lambda: self._hold(None)))

    def _hold(self, reason: str | None) -> tuple[str, Any] | None:
        entry = self._cluster.raft.committed_state.kv.get(keys.VOLUMES.of(VOLUME))
        if entry is None:
            return None
        placement = from_data(VolumePlacement, entry.decoded())
        held = replace(placement, hold=VolumeHold(reason=reason) if reason else None)
        kind, (key, value) = put_entry(keys.VOLUMES.of(VOLUME), held)
        if self._cluster.pairs:  # a takeover changes the placement too
            return "transaction", [{"Verb": "cas", "Key": key, "Value": value, "Index": entry.modified}]
        return kind, (key, value)

    def drain(self, host: Host, seconds: float, downtime: bool = False) -> None:
        """Drain a host for `seconds`."""
        key = keys.DRAINS.of(host.name)
        self.write(key, Drain(requested_by="operator", reason="a new disk", allow_downtime=downtime))
        self._cluster.scheduler.after(seconds, lambda: self.delete(key))

    def pause_placement(self, target: str, seconds: float) -> None:
        """Pause placement on a host or `keys.ALL_HOSTS`. Also delete the pause when it expires, in case clocks lag."""
        key = keys.PAUSES.of(target)
        self.write(key, Pause(until=WALL_START + self._cluster.scheduler.now + seconds, requested_by="operator"))
        self._cluster.scheduler.after(seconds, lambda: self.delete(key))

    def publish_routes(self, *extra: Any) -> None:
        """Publish the routes of the routed services, plus any extra routes."""
        self.write(keys.ROUTES, {"routes": [*(route(service) for service in ROUTED_SERVICES), *extra]})


def put_entry(key: str, value: Any) -> tuple[str, Any]:
    return "put", (key, base64.b64encode(encode(value)).decode())
