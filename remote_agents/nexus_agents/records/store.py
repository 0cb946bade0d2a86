"""Read the records agent's input from Consul, and write its status."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ..common.consul import Consul, ConsulError, KvSnapshot, set_operation
from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.dns import DnsStatus
from ..protocol.leadership import PrimaryLock
from ..protocol.network import ClusterHost, DesiredHosts
from ..protocol.routes import RouteTable

_CHECKS = "/v1/health/state/any"
_INPUT_KEYS = (keys.PRIMARY_LOCK, keys.OWNERSHIP, keys.DESIRED_HOSTS, keys.ROUTES, keys.HOST_REQUESTS)
WATCHED_PATHS = (_CHECKS, *(f"/v1/kv/{key}{'?recurse' if key.endswith('/') else ''}" for key in _INPUT_KEYS))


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
        self._snapshot = KvSnapshot()

    def fetch(self) -> RecordInputs | None:
        """Return the state, or None if this host is not the primary or the cluster is not the owner. Raises ConsulError."""
        self._snapshot = snapshot = self._read(*_INPUT_KEYS, keys.DNS_STATUS)
        lock, desired = snapshot.primary(), snapshot.get(DesiredHosts, keys.DESIRED_HOSTS)
        if lock is None or lock.host != self._host or not snapshot.ownership().is_owner:
            return None
        checks = self._consul.get(f"{_CHECKS}?consistent")[1] or ()
        hosts = desired.hosts if desired else {}
        return RecordInputs(
            lock=lock,
            fencing_epoch=snapshot.ownership().fencing_epoch(lock.epoch),
            balancers={name: host for name, host in hosts.items() if "loadbalancer" in host.roles and host.public_addresses},
            alive=frozenset(c["Node"] for c in checks if c["CheckID"] == "serfHealth" and c["Status"] == "passing"),
            drained=frozenset(name for name in hosts if keys.drain_key(name) in snapshot),
            routes=snapshot.get(RouteTable, keys.ROUTES),
            status=snapshot.get(DnsStatus, keys.DNS_STATUS),
        )

    def holds(self, lock: PrimaryLock) -> bool:
        """Return whether a quorum confirms that the lock is still held. Several threads can call it at once."""
        try:
            entries = self._consul.clone().get(f"/v1/kv/{keys.PRIMARY_LOCK}?consistent")[1]
        except ConsulError:
            return False
        return KvSnapshot(entries or ()).primary() == lock

    def write_status(self, lock: PrimaryLock, status: DnsStatus) -> None:
        """Write the status. Raises ConsulError, also if the lock is no longer held."""
        fence = {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": lock.session}
        self._consul.transact([fence, set_operation(keys.DNS_STATUS, to_data(status))])

    def _read(self, *prefixes: str) -> KvSnapshot:
        response = self._consul.put("/v1/txn?consistent", [{"KV": {"Verb": "get-tree", "Key": key}} for key in prefixes])
        return KvSnapshot((result["KV"] for result in response["Results"] or ()), self._snapshot)
