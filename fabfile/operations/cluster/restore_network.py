"""Recover the cluster network's addresses for managers that have lost them.

The restore writes only an address ledger. The primary derives the table from it and from the recovered assignments, and
until then the routers keep the tables on their disks. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.network import AddressLedger, NetworkTable, ServiceEntry, TableVersion
from nexus_agents.protocol.view import KvView

from ...session.consul_client.stored_state import HostDiskStates, Specs


def with_own_addresses(host: str, specs: Specs, current: KvView) -> Specs:
    """Clear the addresses from a worker's disk that are outside its subnet. The primary assigns new ones."""
    desired = current.get(keys.DESIRED_HOSTS)
    if desired is None or host not in desired.hosts:
        return specs  # the primary makes the same check once the host is published
    own = set(desired.hosts[host].instance_addresses())
    return {name: spec if spec.address in own else replace(spec, address=None) for name, spec in specs.items()}


def recover_ledger(current: KvView, old: KvView, hosts: HostDiskStates, epoch: int) -> AddressLedger | None:
    """Return the ledger that replaces the current table and ledger, or None if they stay.

    Args:
        current: The KV store before the restore.
        old: The KV store in the snapshot.
        hosts: The state on each host's disk.
        epoch: The epoch from which the cluster continues.
    """
    live, saved = (values.get(keys.NETWORK_TABLE) for values in (current, old))
    trusted, on_disk = live or saved, [host.table for host in hosts.values() if host.table]
    newer = [table for table in on_disk if trusted is None or table.version > trusted.version]
    if (live and 2 * len(newer) <= len(on_disk)) or not (trusted or newer):
        return None
    # An entry has names and ports for the whole cluster, so one host's disk must not be able to supply it.
    entries = {(name, encode(entry)): entry for table in newer for name, entry in _entries(table).items()}
    votes = Counter((name, encode(entry)) for table in newer for name, entry in _entries(table).items())
    agreed = {key[0]: entries[key] for key, count in votes.items() if 2 * count > len(on_disk)}
    # Most hosts no longer list a service that was removed after the snapshot. Its address may have a new owner.
    absent = {name for name in _entries(trusted) if 2 * sum(name not in table.services for table in newer) > len(on_disk)}
    recovered = {name: entry for name, entry in _entries(trusted).items() if name not in absent} | agreed
    version = TableVersion(epoch=epoch)
    owners = {entry.address: name for name, entry in (*recovered.items(), *agreed.items())}
    return AddressLedger(version=version, owners=owners, complete_from=version, recovered=recovered)


def _entries(table: NetworkTable | None) -> dict[str, ServiceEntry]:
    return {name: replace(entry, endpoints=()) for name, entry in table.services.items()} if table else {}
