"""Read the network table and the health of its endpoints, for the router and the balancer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.network import Endpoint, EndpointState, HostHealth, NetworkTable, TableVersion, endpoint_states
from ..protocol.view import KvView
from .consul import Consul, ConsulError, kv_path, read_prefix

_CHECKS = "/v1/health/state/any"
WATCHED_PATHS = (kv_path(keys.NETWORK), _CHECKS)  # call `NetworkReader.fetch` when one of them changes


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkState:
    """The table, the workers' check results by host, and the sorted hosts that pass Consul's gossip check."""

    table: NetworkTable
    health: Mapping[str, HostHealth]
    live_hosts: tuple[str, ...]

    def endpoints(self, service: str) -> list[tuple[Endpoint, EndpointState]]:
        """Return the started endpoints of a service. Empty if the service is unknown."""
        entry = self.table.services.get(service)
        return endpoint_states(entry, self.health, self.live_hosts, self.table.offline_hosts) if entry else []


class NetworkReader:
    """Reads the network state. Each change of one key fetches all of them, so it decodes only the changed values."""

    def __init__(self, consul: Consul) -> None:
        self._consul, self._values = consul, KvView()

    def fetch(self) -> NetworkState | None:
        """Return the current state, or None if there is no readable table.

        The reads are consistent, because a server that has just started may answer a stale query with an empty list.

        Raises:
            ConsulError: A request failed or its response was malformed.
        """
        values = self._values = read_prefix(self._consul, keys.NETWORK, consistent=True, previous=self._values)
        checks = self._consul.get(f"{_CHECKS}?consistent")[1]
        try:
            live = sorted(str(c["Node"]) for c in checks if c["CheckID"] == "serfHealth" and c["Status"] == "passing")
        except (KeyError, TypeError, AttributeError) as error:
            raise ConsulError(f"malformed response ({error!r})") from error
        if (table := values.get(keys.NETWORK_TABLE)) is None:
            return None
        health = {host: found for host in table.hosts if (found := values.get(keys.INSTANCE_HEALTH.of(host)))}
        return NetworkState(table=table, health=health, live_hosts=tuple(live))


class Confirmation:
    """An agent's statement that it uses no address from before a table version, so that the primary can reassign them."""

    def __init__(self, consul: Consul, host: str, agent: str) -> None:
        self._consul, self._path = consul, f"/v1/kv/{keys.CONFIRMATIONS.of(host, agent)}"
        self._written: TableVersion | None = None

    def confirm(self, version: TableVersion) -> None:
        """Write the version if it is new. It must be applied and on disk. After a failure, the next call retries."""
        if version != self._written:
            try:
                self._consul.put(self._path, to_data(version))
            except ConsulError:
                return
            self._written = version
