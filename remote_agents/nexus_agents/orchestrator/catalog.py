"""Mirror the instances into Consul's catalog, for its UI and DNS.

Nothing in Nexus Ops reads the mirror, so it is best effort. It has its own thread and connection, and its writes are not
fenced: the next comparison corrects what a former primary wrote late.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from ..common.consul import Consul, ConsulError
from ..common.notify import log
from ..common.runtime import Thread, now, sleep
from ..protocol import naming
from ..protocol.network import NetworkTable
from ..protocol.reports import InstanceState
from .network_table import is_reported
from .placement.model import InstanceReports, Worker

SYNC_INTERVAL = 1.0  # seconds; changes are collected, because each write wakes all watches of Consul's health checks
RESYNC_INTERVAL = 30.0  # seconds after which the catalog is compared even if no instance has changed
RETRY_DELAY = 5.0  # seconds
BATCH_SIZE = 64  # Consul's limit of operations per transaction
TAG = "nexus"


class CatalogEntry(NamedTuple):
    """One instance in the catalog. `port` listens at `address`, and is 0 if the service has none."""

    service: str
    address: str
    port: int
    passing: bool


def catalog_entries(table: NetworkTable, reports: InstanceReports, workers: Mapping[str, Worker]) -> dict[str, CatalogEntry]:
    """Return the assigned instances that their workers have started, by the ID `INSTANCE@HOST`."""
    entries = {}
    for name, service in table.services.items():
        for endpoint in service.endpoints:
            report, worker = reports.get(endpoint.host, {}).get(endpoint.instance), workers.get(endpoint.host)
            if report and worker and not endpoint.draining and is_reported(endpoint, report):
                passing = report.state is InstanceState.RUNNING if report.passing is None else report.passing
                port = endpoint.target_port(endpoint.port or 0)
                entries[f"{endpoint.instance}@{endpoint.host}"] = CatalogEntry(
                    name, endpoint.address, port, passing and worker.reachable
                )
    return entries


class CatalogMirror(Thread):
    """A thread that keeps the catalog equal to `entries()`, which returns None while this host is not the primary."""

    def __init__(self, consul: Consul, entries: Callable[[], Mapping[str, CatalogEntry] | None]) -> None:
        super().__init__(name="catalog mirror", daemon=True)
        self._consul, self._entries = consul.clone(), entries

    def run(self) -> None:
        written, written_at, is_failing = None, float("-inf"), False
        while True:
            sleep(RETRY_DELAY if is_failing else SYNC_INTERVAL)
            entries = self._entries()
            if entries is None or (entries == written and now() - written_at < RESYNC_INTERVAL):
                continue
            try:
                sync_catalog(self._consul, entries)
                written, written_at, is_failing = entries, now(), False
            except ConsulError as error:
                if not is_failing:
                    log(f"cannot list the instances in Consul's catalog: {error}")
                written, is_failing = None, True


def sync_catalog(consul: Consul, entries: Mapping[str, CatalogEntry]) -> None:
    """Write the differences between `entries` and the services of `naming.CATALOG_NODE`. Raises ConsulError."""
    stored, node = _read_catalog(consul), naming.CATALOG_NODE
    if entries and not stored:
        # Consul requires an address for the node, but each service has its own.
        consul.put("/v1/catalog/register", {"Node": node, "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}})
    operations: list[dict[str, Any]] = []
    # These pairs come first, so that no batch ends with a service that has no check yet and therefore counts as passing.
    for key, entry in sorted(entries.items() - stored.items()):
        service = {"ID": key, "Service": entry.service, "Address": entry.address, "Port": entry.port, "Tags": [TAG]}
        check = {
            "Node": node,
            "CheckID": f"service:{key}",
            "Name": "Reported by nexus-worker",
            "ServiceID": key,
            "ServiceName": entry.service,
            "Status": "passing" if entry.passing else "critical",
        }
        operations += [
            {"Service": {"Verb": "set", "Node": node, "Service": service}},
            {"Check": {"Verb": "set", "Check": check}},
        ]
    for key in sorted(stored.keys() - entries.keys()):
        operations.append(
            {"Service": {"Verb": "delete", "Node": node, "Service": {"ID": key, "Service": stored[key].service}}}
        )
    for start in range(0, len(operations), BATCH_SIZE):
        consul.put("/v1/txn", operations[start : start + BATCH_SIZE])


def _read_catalog(consul: Consul) -> dict[str, CatalogEntry]:
    node, checks = (consul.get(f"/v1/{api}/node/{naming.CATALOG_NODE}")[1] for api in ("catalog", "health"))
    try:
        failing = {check["ServiceID"] for check in checks or () if check["Status"] != "passing"}
        services = (node["Services"] if node else None) or {}
        return {
            key: CatalogEntry(s["Service"], s["Address"], s.get("Port", 0), key not in failing)
            for key, s in services.items()
        }
    except (KeyError, TypeError, AttributeError) as error:
        raise ConsulError(f"malformed response ({error!r})") from error
