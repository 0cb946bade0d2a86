"""Time a recovery on the operator's monotonic clock, by watching a manager's Consul or a process on its host.

Each watcher polls every few hundredths of a second over an SSH connection that is already open. A ClusterWatcher that
times a fault uses a host that is not the fault's target.
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from threading import Event, Thread
from typing import Any

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster
from fabfile.health.services import ServicesHealth
from fabfile.health.services_parser import KV_PREFIXES, parse_services_health
from fabfile.session.consul_client.api import Consul, member_liveness
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.ssh.remote import Remote
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import from_data
from nexus_agents.protocol.leadership import PrimaryLock, PromotionRequest
from nexus_agents.protocol.network import HostHealth, NetworkTable, ServiceEntry
from nexus_agents.protocol.reports import WorkerReport
from tests.bench.failover.expectations import MAIN

POLL_PAUSE = 0.03  # seconds between polls; a poll takes about as long
Lock = tuple[str, int]  # the holder of the primary's lock, and its epoch


class ClusterWatcher:
    """The cluster as one host's Consul agent reports it. Reads are stale, so that none blocks while there is no leader.

    Every call may raise HostError; `seconds_until` counts that as "not yet".
    """

    def __init__(self, remote: Remote) -> None:
        self.name = remote.host.name
        self._consul = Consul(remote)

    def version(self) -> str:
        return self._consul.version()

    def lock(self) -> Lock:
        """Return the holder and epoch of the primary's lock, or ("", 0) if it is not held."""
        entry, value = self._read_key(keys.PRIMARY_LOCK)
        lock = from_data(PrimaryLock, value) if entry.get("Session") else None
        return (lock.host, lock.epoch) if lock else ("", 0)

    def has_leader(self) -> bool:
        return bool(self._consul.request("GET", "/v1/status/leader"))

    def all_alive(self, cluster: Cluster) -> bool:
        alive = member_liveness(self._consul)
        return all(alive.get(host.name, False) for host in cluster.hosts)

    def alive(self, host: str) -> bool:
        """Return whether the host's serfHealth check passes in the catalog."""
        return any(c["CheckID"] == "serfHealth" and c["Status"] == "passing" for c in self._checks(host))

    def passing(self, host: str, instance: str) -> bool:
        """Return whether the host's worker reports that the instance passes its check."""
        health = from_data(HostHealth, self._read_key(keys.INSTANCE_HEALTH.of(host))[1]).instances.get(instance)
        return health is not None and health.passing

    def service_entry(self, service: str) -> ServiceEntry:
        """Return the addresses of a service and its instances."""
        return from_data(NetworkTable, self._read_key(keys.NETWORK_TABLE)[1]).services[service]

    def services_health(self) -> ServicesHealth:
        checks = self._consul.request("GET", "/v1/health/state/any?stale")
        return parse_services_health(KvStore(self._consul, stale=True).get_prefixes(KV_PREFIXES), checks)

    def settled(self, without: str = "") -> bool:
        """Return whether all services are ready, with no instance on the dead host `without`.

        Services that wait for their data on that host are ignored.
        """
        services = [s for s in self.services_health().services if not (without and s.waiting_reason)]
        hosts = {i.host for s in services for i in s.instances}
        return bool(services) and all(s.is_converged for s in services) and without not in hosts

    def report(self, host: str) -> tuple[int, set[str]]:
        """Return the ModifyIndex of a worker's latest report, and the services that it lists."""
        entry, value = self._read_key(keys.REPORTS.of(host))
        return int(entry["ModifyIndex"]), set(from_data(WorkerReport, value).services)

    def assigned_services(self, host: str) -> set[str]:
        return set(from_data(Assignment, self._read_key(keys.ASSIGNMENTS.of(host))[1]).services)

    def promote(self, host: str) -> None:
        KvStore(self._consul).put(keys.PROMOTION, PromotionRequest(host=host))

    def forget_promotion(self) -> None:
        KvStore(self._consul).delete(keys.PROMOTION)

    def _checks(self, host: str) -> list[Mapping[str, Any]]:
        return list(self._consul.request("GET", f"/v1/health/node/{host}?stale") or ())

    def _read_key(self, key: str) -> tuple[Mapping[str, Any], Any]:
        """Return a key's entry and decoded JSON, which is None for a released lock. Raises ConsulApiError if not found."""
        entry = self._consul.request("GET", f"/v1/kv/{key}?stale")[0]
        return entry, json.loads(base64.b64decode(entry["Value"] or "") or "null")


def seconds_until(conditions: Mapping[str, Callable[[], bool]], started: float, limit: float) -> dict[str, float | None]:
    """Poll conditions until the MAIN one holds or `limit` seconds have passed.

    Returns:
        For each metric, the seconds from `started` (a `time.monotonic()` value) until the response that first satisfied
        its condition, or None if none did.
    """
    seconds: dict[str, float | None] = dict.fromkeys(conditions, None)
    while seconds[MAIN] is None and time.monotonic() - started < limit:
        for metric, condition in conditions.items():
            if seconds[metric] is None and _holds(condition):
                seconds[metric] = round(time.monotonic() - started, 3)
        time.sleep(POLL_PAUSE)
    return seconds


def _holds(condition: Callable[[], bool]) -> bool:
    try:
        return condition()
    except HostError:
        return False


# Arguments: $1 is the PID to be replaced, $2 its unit, and $3 its ADDRESS:PORT.
_WATCH = """echo watching
while kill -0 "$1" 2>/dev/null; do sleep 0.02; done
echo gone
while :; do
  pid=$(systemctl show -P MainPID "$2")
  [ "$pid" != 0 ] && [ "$pid" != "$1" ] && curl -sf -m 1 -o /dev/null "http://$3/health" && break
  sleep 0.02
done
echo replaced
"""


class ProcessWatcher(Thread):
    """A watcher of one process, with its own connection. Entering the `with` block waits until it is watching."""

    def __init__(self, cluster: Cluster, host: str, unit: str, address: str, pid: str, limit: float) -> None:
        super().__init__(name="process-watcher", daemon=True)
        self._remote = Remote(cluster, cluster.host(host))
        self._limit = limit
        self._argv = ["timeout", f"{limit:.0f}", "sh", "-c", _WATCH, "watch", pid, unit, address]
        self._ready = Event()
        self._events: set[str] = set()

    @property
    def gone(self) -> bool:
        """Whether the process has exited."""
        return "gone" in self._events

    @property
    def replaced(self) -> bool:
        """Whether a new process of the unit responds on the port."""
        return "replaced" in self._events

    def run(self) -> None:
        with suppress(HostError):  # closed by `__exit__` or lost; no more events arrive, so the run counts as "never"
            self._remote.run(self._argv, timeout=self._limit + 10, on_line=self._record)

    def _record(self, event: str) -> None:
        self._events.add(event)
        self._ready.set()

    def __enter__(self) -> ProcessWatcher:
        self._remote.open()
        self.start()
        if not self._ready.wait(10):
            self._remote.close()
            raise HostError(self._remote.host.name, "the process watcher failed to start")
        return self

    def __exit__(self, *_: object) -> None:
        self._remote.close()
        self.join(5)
