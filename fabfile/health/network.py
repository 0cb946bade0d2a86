"""Evaluate the network table: which agents have applied it, where it leads, and how many addresses are taken."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.network import (
    AddressLedger,
    DesiredHosts,
    Endpoint,
    EndpointState,
    HostHealth,
    NetworkTable,
    TableVersion,
    database_hosts,
    endpoint_states,
)
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.view import KvView

from ..common.formatting import sanitize_line


@dataclass(frozen=True, slots=True)
class TableConfirmation:
    """The table version that a host's `router` or `balancer` agent has applied. It is zero before the first one."""

    host: str
    agent: str
    version: TableVersion
    host_down: bool = False

    @property
    def text(self) -> str:
        return sanitize_line(f"nexus-{self.agent} on {self.host}")


@dataclass(frozen=True, slots=True)
class NetworkHealth:
    """The state of the cluster network.

    Attributes:
        hosts: The hosts that the operator has published. None until the first deploy has done so.
        table: None until the primary has written the first one.
        passing: The endpoints that pass their check on a live host, by service.
        preferred_hosts: The host of the database's leader, if known, by service with `near`.
        confirmations: One for each router and balancer.
    """

    hosts: DesiredHosts | None = None
    table: NetworkTable | None = None
    ledger: AddressLedger | None = None
    passing: Mapping[str, tuple[Endpoint, ...]] = field(default_factory=dict)
    confirmations: tuple[TableConfirmation, ...] = ()
    preferred_hosts: Mapping[str, frozenset[str]] = field(default_factory=dict)

    @property
    def version(self) -> TableVersion:
        return self.table.version if self.table else TableVersion()

    def unconfirmed(self, version: TableVersion | None = None) -> list[TableConfirmation]:
        """Return the agents that have not applied `version` (default: the current one) or a later one.

        An agent that is ahead of the table counts too, because it ignores the table.
        """
        return [c for c in self.confirmations if not (version or self.version) <= c.version <= self.version]

    def service_address(self, service: str) -> str | None:
        """Return None if the service is not in the table, such as a static site."""
        entry = self.table.services.get(service) if self.table else None
        return sanitize_line(entry.address) if entry else None

    def is_routed(self, service: str, host: str, slot: int) -> bool:
        """Return whether an instance receives its service's traffic. True if the service has no address."""
        instance = naming.instance_name(service, slot)
        return service not in self.passing or any((e.host, e.instance) == (host, instance) for e in self.passing[service])

    def taken_addresses(self) -> set[str]:
        """Return the addresses that are in use, or whose withdrawal some agent has not confirmed."""
        if self.ledger is None:
            return set()
        oldest, withdrawn = min((c.version for c in self.confirmations), default=self.version), self.ledger.withdrawn
        return {address for address in self.ledger.owners if address not in withdrawn or withdrawn[address] > oldest}


def parse_network_health(values: KvView, live: Collection[str], routes: Collection[Route] = ()) -> NetworkHealth:
    """Evaluate the network, given the hosts that are up. Invalid values count as missing."""
    hosts = values.get(keys.DESIRED_HOSTS)
    table = values.get(keys.NETWORK_TABLE)
    if table is None:
        return NetworkHealth(hosts)
    health = {host: values.get(keys.INSTANCE_HEALTH.of(host)) or HostHealth() for host in table.hosts}
    return NetworkHealth(
        preferred_hosts={r.service: database_hosts(table, r.near, health, live) for r in routes if r.near},
        hosts=hosts,
        table=table,
        ledger=values.get(keys.ADDRESS_LEDGER),
        passing={
            name: tuple(
                e for e, state in endpoint_states(entry, health, live, table.offline_hosts) if state is EndpointState.PASSING
            )
            for name, entry in table.services.items()
        },
        confirmations=tuple(
            TableConfirmation(
                host=name,
                agent=agent,
                version=values.get(keys.CONFIRMATIONS.of(name, agent)) or TableVersion(),
                host_down=name not in live,
            )
            for name, host in sorted((hosts or table).hosts.items())  # a new host may not be in the table yet
            for agent in host.confirming_agents
            if agent == "router" or keys.DESIRED_SERVICES in values  # until then, a balancer has no routes to apply
        ),
    )
