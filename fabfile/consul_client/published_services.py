"""Read and publish the desired services, routes and hosts in Consul.

Planning reads them, and a deploy writes them.
"""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import decode, try_decode, valid_entries
from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.routes import Route, RouteTable
from nexus_agents.protocol.spec import DesiredServices
from nexus_agents.protocol.volumes import AnonymousVolumes, VolumePlacement

from ..common.errors import HostError
from ..config.model.service import Published, Services, desired_routes, desired_services
from ..ssh.remote import Remote
from .api import query_first_server
from .kv import KvStore, Put, values_by_key


def read_published_services(servers: Iterable[Remote], stale: bool = False, with_routes: bool = False) -> Published | None:
    """Read the published services from the first server that responds. Returns None if none does.

    Also returns None if the whole value is corrupt. A corrupt spec is listed in `unreadable`, so that the checks that
    protect the other services and the volumes still apply. In both cases, the next deploy publishes everything again.

    Args:
        stale: Accept a response from a server without a Raft leader.
        with_routes: Also read the routes.
    """
    try:
        return query_first_server(servers, lambda consul: _read_published(KvStore(consul, stale=stale), with_routes))
    except HostError:
        return None


def _read_published(store: KvStore, with_routes: bool) -> Published:
    values = values_by_key(store.get_prefix(keys.DESIRED))
    hosts = try_decode(DesiredHosts, values.get(keys.DESIRED_HOSTS))
    if keys.DESIRED_SERVICES not in values:
        return Published(hosts=hosts)
    desired = decode(DesiredServices, values[keys.DESIRED_SERVICES])
    specs, unreadable = desired.services.values(), tuple(entry.key for entry in desired.rejected)
    return Published(
        services=desired.services,
        digest="" if unreadable else desired.digest,
        routes=_read_routes(store) if with_routes else None,
        volume_hosts=_read_volume_hosts(store) if unreadable or any(spec.volumes for spec in specs) else {},
        anonymous_volumes=_read_anonymous_volumes(store) if any(spec.image for spec in specs) else {},
        unreadable=unreadable,
        hosts=hosts,
    )


def _read_routes(store: KvStore) -> tuple[Route, ...]:
    table = store.read(keys.ROUTES, RouteTable)
    return table.routes if table else ()  # missing or corrupt: the plan shows each route as new


def _read_volume_hosts(store: KvStore) -> dict[str, str]:
    """Return the host of each volume, skipping corrupt records."""
    placements = {entry.key: entry.try_decode(VolumePlacement) for entry in store.get_prefix(keys.VOLUMES)}
    return {key.removeprefix(keys.VOLUMES): found.host for key, found in placements.items() if found and found.host}


def _read_anonymous_volumes(store: KvStore) -> dict[str, tuple[str, ...]]:
    by_service = valid_entries(AnonymousVolumes, store.get(keys.ANONYMOUS_VOLUMES).json())
    return {name: volumes.paths for name, volumes in by_service.items()}


def publish_services(servers: Iterable[Remote], services: Services, hosts: DesiredHosts | None = None) -> None:
    """Write the specs and routes in one transaction, through the first server that accepts it.

    `hosts` is part of the transaction, so that a label and the services that require it change together.
    If a response is lost, the next server repeats the write, which is idempotent.

    Raises:
        HostError: No server accepted the transaction.
    """
    values = {
        keys.DESIRED_SERVICES: desired_services(services),
        keys.ROUTES: desired_routes(services),
        keys.DESIRED_HOSTS: hosts,
    }
    KvStore(servers).transact(Put(key, value) for key, value in values.items() if value)


def read_published_hosts(servers: Iterable[Remote]) -> DesiredHosts | None:
    """Return the list of hosts, or None if it is missing or corrupt. Raises HostError if no server responds."""
    return KvStore(servers).read(keys.DESIRED_HOSTS, DesiredHosts)


def publish_hosts(servers: Iterable[Remote], hosts: DesiredHosts) -> None:
    """Replace the list of hosts. Raises HostError if no server accepts it."""
    KvStore(servers).put(keys.DESIRED_HOSTS, hosts)
