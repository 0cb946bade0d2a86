"""Read the records agent's input from Consul, and write its status."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ..common.consul import Consul, ConsulError, kv_path, read_key, read_prefixes, set_operation
from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.dns import DnsStatus
from ..protocol.leadership import PrimaryLock
from ..protocol.network import ClusterHost
from ..protocol.routes import RouteTable
from ..protocol.view import KvView

_CHECKS = "/v1/health/state/any"
_INPUT_KEYS: tuple[str, ...] = (keys.PRIMARY_LOCK, keys.OWNERSHIP, keys.DESIRED_HOSTS, keys.ROUTES, keys.HOST_REQUESTS)
WATCHED_PATHS = (_CHECKS, *map(kv_path, _INPUT_KEYS))


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordInputs:
    """What the agent on the primary's host acts on."""

    lock: PrimaryLock
    fencing_epoch: int  # see `Ownership.fencing_epoch`
    balancers: Mapping[str, ClusterHost]  # only those with a public address
    alive: frozenset[str]  # the hosts that pass Consul's gossip check
    drained: frozenset[str]
    routes: RouteTable | None  # None if it is missing or unreadable
    status: DnsStatus | None


class Store:
    """The agent's access to Consul. All reads are consistent, so they fail on the minority side of a partition."""

    def __init__(self, consul: Consul, host: str) -> None:
        self._consul, self._host = consul, host
        self._values = KvView()

    def fetch(self) -> RecordInputs | None:
        """Return the state, or None if this host is not the primary or the cluster is not the owner. Raises ConsulError."""
        self._values = values = read_prefixes(
            self._consul, *_INPUT_KEYS, keys.DNS_STATUS, consistent=True, previous=self._values
        )
        lock, desired = values.primary(), values.get(keys.DESIRED_HOSTS)
        if lock is None or lock.host != self._host or not values.ownership().is_owner:
            return None
        checks = self._consul.get(f"{_CHECKS}?consistent")[1] or ()
        hosts = desired.hosts if desired else {}
        return RecordInputs(
            lock=lock,
            fencing_epoch=values.ownership().fencing_epoch(lock.epoch),
            balancers={name: host for name, host in hosts.items() if "loadbalancer" in host.roles and host.public_addresses},
            alive=frozenset(c["Node"] for c in checks if c["CheckID"] == "serfHealth" and c["Status"] == "passing"),
            drained=frozenset(name for name in hosts if keys.DRAINS.of(name) in values),
            routes=values.get(keys.ROUTES),
            status=values.get(keys.DNS_STATUS),
        )

    def holds(self, lock: PrimaryLock) -> bool:
        """Return whether a quorum confirms that the lock is still held. Several threads can call it at once."""
        try:
            return read_key(self._consul.clone(), keys.PRIMARY_LOCK, consistent=True).primary() == lock
        except ConsulError:
            return False

    def write_status(self, lock: PrimaryLock, status: DnsStatus) -> None:
        """Write the status. Raises ConsulError, also if the lock is no longer held."""
        fence = {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": lock.session}
        self._consul.transact([fence, set_operation(keys.DNS_STATUS, to_data(status))])
