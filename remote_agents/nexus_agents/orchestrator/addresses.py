"""Allocate the addresses of instances and services.

An address that leaves the network table is withdrawn. A host with an older table may still route it, so another service
gets it only after every router and balancer has confirmed a table without it. Its own service can take it back at any
time. This module does no I/O.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address

from ..protocol import keys
from ..protocol.network import AddressLedger, DesiredHosts, ServiceEntry, TableVersion, is_service_address, service_numbers

MAX_NAMED_HOSTS = 5  # in a reason


def listed_addresses(services: Mapping[str, ServiceEntry]) -> dict[str, str]:
    """Return the service that owns each address in a table."""
    return {
        address: name
        for name, entry in services.items()
        for address in (entry.address, *(e.address for e in entry.endpoints if not e.host_network))
    }


class AddressPool:
    """The addresses that are available according to one ledger. Callers pass the ones that they have `taken` since."""

    def __init__(self, ledger: AddressLedger, hosts: DesiredHosts, confirmations: Mapping[str, TableVersion]) -> None:
        """`confirmations` is keyed by `keys.CONFIRMATIONS`."""
        self._ledger, self._hosts = ledger, hosts
        # A version that was never written proves nothing.
        valid = {key: version for key, version in confirmations.items() if version <= ledger.version}
        self._confirmed = {
            name: min(valid.get(keys.CONFIRMATIONS.of(name, agent), TableVersion()) for agent in agents)
            for name, host in hosts.hosts.items()
            if (agents := host.confirming_agents)
        }
        oldest = min(self._confirmed.values(), default=ledger.version)
        self._owners = {
            a: name for a, name in ledger.owners.items() if a not in ledger.withdrawn or ledger.withdrawn[a] > oldest
        }
        self._complete_from = ledger.complete_from if ledger.complete_from and ledger.complete_from > oldest else None

    def instance_address(self, service: str, host: str, taken: Collection[str]) -> str | None:
        """Return an address for a new instance, or None if the host has none for this service."""
        addresses = [address for address in self._hosts.hosts[host].instance_addresses() if address not in taken]
        # Its own first, or each job run would use up another address for as long as any host is down.
        own = (a for a in addresses if self._owners.get(a) == service and a in self._ledger.withdrawn)
        free = (a for a in addresses if a not in self._owners and self._complete_from is None)
        return next(own, None) or next(free, None)

    def service_addresses(self, services: Collection[str]) -> dict[str, str]:
        """Return each service's address, which is its previous one if possible. Without a free one, it is omitted.

        An incomplete ledger delays nothing here. A service address is translated on the client's host, with the table
        that also resolved the name, so a stale host cannot confuse two services.
        """
        previous = {name: a for a, name in self._owners.items() if is_service_address(self._hosts.range, a)}
        addresses, taken = {}, set(self._owners)
        for name in sorted(services):
            free = (address for address in _service_candidates(self._hosts.range, name) if address not in taken)
            if address := previous.get(name) or next(free, None):
                addresses[name] = address
                taken.add(address)
        return addresses

    def shortage(self, host: str | None) -> str:
        """Explain why a host has no free address or, if `host` is None, why there is no free service address."""
        if host is None:
            problem, hint = "no service address is free", "remove a service, or use a larger network range"
            awaited = [v for a, v in self._ledger.withdrawn.items() if is_service_address(self._hosts.range, a)]
        else:
            problem, hint = f"{host} has no free address", "add a worker, or run fewer instances"
            versions = map(self._ledger.withdrawn.get, self._hosts.hosts[host].instance_addresses())
            awaited = [version for version in (*versions, self._complete_from) if version]
        newest = max(awaited, default=TableVersion())
        if behind := sorted(name for name, version in self._confirmed.items() if version < newest):
            names = ", ".join(behind[:MAX_NAMED_HOSTS]) + (" and others" if len(behind) > MAX_NAMED_HOSTS else "")
            return (
                f"{problem} until the network table is confirmed by {names}: inv doctor, or inv host.remove if one is lost"
            )
        return f"{problem}: {hint}"

    def next_ledger(self, listed: Mapping[str, str], version: TableVersion) -> AddressLedger:
        """Return the ledger for a new table. `listed` has the owners of its addresses, and all others are withdrawn."""
        return AddressLedger(
            version=version,
            owners={**self._owners, **listed},
            withdrawn={a: self._ledger.withdrawn.get(a, version) for a in self._owners if a not in listed},
            complete_from=self._complete_from,
        )


def _service_candidates(network_range: str, service: str) -> Iterator[str]:
    """Yield all service addresses, starting at one that depends on the name.

    Clients cache addresses. This way a service usually gets the same one even if all records are lost, and a new service
    rarely gets that of a removed one.
    """
    numbers, start = service_numbers(network_range), zlib.crc32(service.encode(errors="replace"))
    for offset in range(len(numbers)):
        yield str(IPv4Address(numbers[(start + offset) % len(numbers)]))
