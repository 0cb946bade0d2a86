"""Read the published applications and hosts from Consul, and publish the hosts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.backups import BackupPolicies
from nexus_agents.protocol.codec import to_data, try_decode, valid_entries
from nexus_agents.protocol.hosts import OperatorRequest
from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.routes import RouteTable
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from nexus_agents.protocol.volumes import AnonymousVolumes, VolumePlacement

from ...common.errors import HostError
from ...config.model.application import deployed_services
from ...config.model.record import ApplicationRecord
from ...config.model.service import Published, Services
from ..ssh.remote import Remote
from .kv import KvEntry, KvStore, values_by_key

# The KV prefixes that `parse_published` needs.
PUBLISHED_PREFIXES = (
    keys.DESIRED,
    keys.ROUTES,
    keys.APPLICATIONS,
    keys.BACKUP_POLICIES,
    keys.VOLUMES,
    keys.ANONYMOUS_VOLUMES,
)


def read_published_services(servers: Iterable[Remote], stale: bool = False) -> Published | None:
    """Read the published state in one transaction. Returns None if no server responds or the list of specs is corrupt.

    Args:
        stale: Accept a response from a server without a Raft leader.
    """
    try:
        values = values_by_key(KvStore(servers, stale=stale).get_prefixes(PUBLISHED_PREFIXES))
    except HostError:
        return None
    published, raw = parse_published(values), values.get(keys.DESIRED_SERVICES)
    is_corrupt = raw is not None and not published.services and try_decode(DesiredServices, raw) is None
    return None if is_corrupt else published


def fetch_published_services(servers: Iterable[Remote]) -> Published:
    """Read the published state in one transaction. Raises HostError if no server responds."""
    return parse_published(values_by_key(KvStore(servers).get_prefixes(PUBLISHED_PREFIXES)))


def read_deployed_services(servers: Iterable[Remote]) -> Services:
    """Return the services of all applications (see `deployed_services`), or none if they cannot be read."""
    return deployed_services(read_published_services(servers) or Published())


def parse_published(values: Mapping[str, bytes]) -> Published:
    """Parse KV values by key. A corrupt value counts as missing, and a deploy replaces it.

    A single corrupt spec is listed in `unreadable`, so that the checks that protect the other services and the volumes
    still apply.
    """
    desired = try_decode(DesiredServices, values.get(keys.DESIRED_SERVICES)) or DesiredServices(services={})
    table = try_decode(RouteTable, values.get(keys.ROUTES))
    routed = {route.service: route.app for route in table.routes} if table else {}
    anonymous = KvEntry(keys.ANONYMOUS_VOLUMES, values.get(keys.ANONYMOUS_VOLUMES, b"")).json()
    return Published(
        services=desired.services,
        routes=table.routes if table else (),
        volume_hosts={name: p.host for name, p in _decode_below(values, keys.VOLUMES, VolumePlacement).items() if p.host},
        anonymous_volumes={name: volumes.paths for name, volumes in valid_entries(AnonymousVolumes, anonymous).items()},
        unreadable={entry.key: routed.get(entry.key) or _app_in(entry.data) for entry in desired.rejected},
        hosts=try_decode(DesiredHosts, values.get(keys.DESIRED_HOSTS)),
        backups=try_decode(BackupPolicies, values.get(keys.BACKUP_POLICIES)),
        records=_decode_below(values, keys.APPLICATIONS, ApplicationRecord),
        stops=parse_stops(values),
    )


def parse_stops(values: Mapping[str, bytes]) -> dict[str, OperatorRequest]:
    """Return the stops by service, including those with a damaged value."""
    names = (key.removeprefix(keys.STOPS) for key in values if key.startswith(keys.STOPS))
    return {name: try_decode(OperatorRequest, values[keys.STOPS + name]) or OperatorRequest() for name in names}


def desired_services_value(specs: Mapping[str, ServiceSpec], unreadable: Mapping[str, str]) -> dict[str, object]:
    """Return the value of `keys.DESIRED_SERVICES`. `unreadable` has the application of each service without a spec."""
    # The primary leaves the instances of an unreadable spec running, but would stop those of a missing one.
    return {"services": {**{name: {"app": app} for name, app in unreadable.items()}, **to_data(specs)}}


def _decode_below[T](values: Mapping[str, bytes], prefix: str, message_type: type[T]) -> dict[str, T]:
    decoded = ((key, try_decode(message_type, value)) for key, value in values.items() if key.startswith(prefix))
    return {key.removeprefix(prefix): message for key, message in decoded if message}


def _app_in(spec: object) -> str:
    return app if isinstance(spec, dict) and isinstance(app := spec.get("app"), str) else DEFAULT_APP


def read_published_hosts(servers: Iterable[Remote]) -> DesiredHosts | None:
    """Return the list of hosts, or None if it is missing or corrupt. Raises HostError if no server responds."""
    return KvStore(servers).read(keys.DESIRED_HOSTS, DesiredHosts)


def publish_hosts(servers: Iterable[Remote], hosts: DesiredHosts) -> None:
    """Replace the list of hosts. Raises HostError if no server accepts it."""
    KvStore(servers).put(keys.DESIRED_HOSTS, hosts)


def read_key_trees(servers: Iterable[Remote], prefixes: Iterable[str]) -> dict[str, bytes] | None:
    """Read the values below the prefixes in one transaction, by key. Returns None if no server responds."""
    try:
        return values_by_key(KvStore(servers).get_prefixes(prefixes))
    except HostError:
        return None


def with_running_services(published: Published, values: Mapping[str, bytes]) -> Published:
    """If the published specs are lost or corrupt, list the assigned services as unreadable, so that they have an owner.

    `values` has the KV values by key, including the assignments.
    """
    if published.services or try_decode(DesiredServices, values.get(keys.DESIRED_SERVICES)) is not None:
        return published
    assignments = (try_decode(Assignment, value) for key, value in values.items() if key.startswith(keys.ASSIGNMENTS))
    return replace(published, unreadable={spec.name: spec.app for a in assignments if a for spec in a.services.values()})
