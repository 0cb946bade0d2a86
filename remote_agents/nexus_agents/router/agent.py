"""The main loop of nexus-router, which keeps a host's rules and names in sync with the network table.

The rules are in the kernel and the names in dnsmasq, so traffic continues while this agent or Consul is down.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..common.atomic_files import write_atomically
from ..common.consul import SOCKET, Consul, ConsulError, Status
from ..common.network_state import WATCHED_PATHS, Confirmation, NetworkReader, NetworkState
from ..common.notify import log, notify, ping_watchdog
from ..common.runtime import now
from ..common.watch import watch_ticks
from ..protocol.codec import encode, try_decode
from .dataplane import Dataplane
from .model import Connection, Flows, RouterSettings, Routing, dead_destinations, plan_routing, stale_flows

POLL_INTERVAL = 0.5  # seconds; bounds the time to notice a flushed ruleset or a one-off run's lease
REFRESH_INTERVAL = 30.0  # seconds between unconditional fetches, in case a change was missed


class RouterAgent:
    """The router of one host. Its methods never raise: a failed step is retried on the next tick.

    Attributes:
        error: Why the host does not follow the table, or "".
    """

    def __init__(self, consul: Consul, settings: RouterSettings, dataplane: Dataplane) -> None:
        self._consul, self._settings, self._dataplane = consul, settings, dataplane
        self._network = NetworkReader(consul)
        self._confirmation = Confirmation(consul, settings.host, "router")
        self._file = Path(settings.state, "network.json")
        self._state: NetworkState | None = None
        self._saved: NetworkState | None = None
        self._applied: tuple[NetworkState | None, Mapping[str, str]] | None = None  # with the leases
        self._routing = Routing()
        self._stale_flows: set[Flows] = set()
        self._stale_clients: list[Connection] = []
        self._fetch_at = 0.0  # the latest time for the next fetch
        self._table_is_older = False
        self.error = ""

    def restore(self) -> None:
        """Apply the state on disk, without waiting for Consul. If there is none, instances can reach nothing."""
        try:
            self._state = self._saved = try_decode(NetworkState, self._file.read_bytes())
        except OSError as error:
            log(f"No saved network table ({error.strerror}); waiting for Consul")
        self._routing = plan_routing(self._settings, self._state, {})
        self._synchronize()

    def tick(self, changed: bool) -> None:
        """Fetch the state if a watch reported a change (`changed`) or a refresh is due. Then apply, save and confirm it."""
        if changed or now() >= self._fetch_at:
            self._fetch()
        if self._synchronize() and self._state is not None:
            self._confirmation.confirm(self._state.table.version)

    def _fetch(self) -> None:
        self._fetch_at = 0.0
        try:
            state = self._network.fetch()
        except ConsulError:  # the connection status reports it
            return
        self._fetch_at = now() + REFRESH_INTERVAL
        if state is not None:
            # An older table may contain addresses whose withdrawal this host has confirmed.
            self._table_is_older = self._state is not None and state.table.version < self._state.table.version
            if not self._table_is_older:
                self._state = state

    def _synchronize(self) -> bool:
        """Return whether the state is applied and on disk."""
        try:
            try:
                self._apply()
            finally:
                self._dataplane.maintain()
            if self._state != self._saved:
                write_atomically(self._file, encode(self._state).decode(), 0o600)
                self._saved = self._state
        except OSError as error:
            self._report(f"cannot apply or save the network table: {error}")
            return False
        if self._table_is_older:
            self._report("ignores the network table in Consul, which is older than the applied one")
        elif self._routing.invalid:
            self._report(f"ignores invalid entries of the network table: {', '.join(self._routing.invalid)}")
        else:
            self._report("")
        return True

    def _apply(self) -> None:
        inputs = (self._state, self._dataplane.leases())
        if inputs == self._applied:
            return
        routing = plan_routing(self._settings, *inputs)
        self._stale_flows |= stale_flows(self._routing, routing)
        dead = dead_destinations(self._routing, routing, self._state.live_hosts) if self._state else set()
        if self._settings.balancer:
            self._dataplane.reset_connections(dead)
        self._stale_clients += self._dataplane.list_clients(dead)
        self._routing, self._applied = routing, None
        self._dataplane.apply(routing)
        self._dataplane.delete_flows(self._stale_flows)
        self._dataplane.reset_clients(self._stale_clients)  # last, so that the clients reconnect under the new rules
        self._stale_flows, self._stale_clients = set(), []
        self._dataplane.mark_routed(routing)
        self._applied = inputs

    def _report(self, error: str) -> None:
        if error != self.error:
            log(f"The router {error or 'follows the network table again'}")
        self.error = error


def main(settings: Mapping[str, Any], token: str | None) -> int:
    """Run the agent forever. `settings` has the fields of `RouterSettings`, and optionally "consul" (its address)."""
    consul = Consul(token, settings.get("consul", SOCKET))
    place = RouterSettings(**{name: settings[name] for name in ("host", "address", "range", "balancer", "state")})
    router = RouterAgent(consul, place, Dataplane(place))
    router.restore()
    ticks = watch_ticks(consul, WATCHED_PATHS, POLL_INTERVAL)
    notify("READY=1")
    while True:
        ping_watchdog(Status(router.error, errno.ENOENT) if router.error else consul.connection_status.status())
        router.tick(next(ticks))
