"""Read and publish the desired services and routes in Consul.

Planning reads them, and a deploy writes them.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
from collections.abc import Iterable, Mapping

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import decode, encode, parse_json, try_decode, valid_entries
from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.routes import Route, RouteTable
from nexus_agents.protocol.spec import DesiredServices
from nexus_agents.protocol.volumes import AnonymousVolumes, VolumePlacement

from ..common.errors import HostError
from ..config.model.service import Published, Services, desired_routes, desired_services
from ..ssh.remote import Remote
from .api import Consul, query_first_server


def read_published_services(servers: Iterable[Remote], stale: bool = False, with_routes: bool = False) -> Published | None:
    """Read the published services from the first server that responds. Returns None if none does.

    Also returns None if the whole value is corrupt. A corrupt spec is listed in `unreadable`, so that the checks that
    protect the other services and the volumes still apply. In both cases, the next deploy publishes everything again.

    Args:
        stale: Accept a response from a server without a Raft leader.
        with_routes: Also read the routes.
    """
    consistency = "&stale" if stale else "&consistent"
    for remote in servers:
        try:
            headers = {"X-Consul-Token": remote.token} if remote.token else {}
            response = remote.http.request("GET", f"/v1/kv/{keys.DESIRED}?recurse{consistency}", None, headers)
            if response.status == 404:
                return Published()
            if response.status == 200:
                values = {entry["Key"]: base64.b64decode(entry["Value"] or "") for entry in json.loads(response.body)}
                hosts = try_decode(DesiredHosts, values.get(keys.DESIRED_HOSTS, b""))
                if keys.DESIRED_SERVICES not in values:
                    return Published(hosts=hosts)
                desired = decode(DesiredServices, values[keys.DESIRED_SERVICES])
                specs, unreadable = desired.services.values(), tuple(entry.key for entry in desired.rejected)
                return Published(
                    services=desired.services,
                    digest="" if unreadable else desired.digest,
                    routes=_read_routes(remote, headers, consistency) if with_routes else None,
                    volume_hosts=_read_volume_placements(remote, headers, consistency)
                    if unreadable or any(spec.volumes for spec in specs)
                    else {},
                    anonymous_volumes=_read_anonymous_volumes(remote, headers, consistency)
                    if any(spec.image for spec in specs)
                    else {},
                    unreadable=unreadable,
                    hosts=hosts,
                )
        except (OSError, HostError, ValueError, TypeError, KeyError, RecursionError, http.client.HTTPException):
            continue
    return None


def _read_routes(remote: Remote, headers: Mapping[str, str], consistency: str) -> tuple[Route, ...]:
    response = remote.http.request("GET", f"/v1/kv/{keys.ROUTES}?raw{consistency}", None, headers)
    table = try_decode(RouteTable, response.body)
    return table.routes if table else ()  # missing or corrupt: the plan shows each route as new


def _read_volume_placements(remote: Remote, headers: Mapping[str, str], consistency: str) -> dict[str, str]:
    """Return the host of each volume, skipping corrupt records."""
    response = remote.http.request("GET", f"/v1/kv/{keys.VOLUMES}?recurse{consistency}", None, headers)
    hosts = {}
    for entry in json.loads(response.body) if response.status == 200 else ():
        with contextlib.suppress(ValueError, TypeError, KeyError):
            if host := decode(VolumePlacement, base64.b64decode(entry["Value"])).host:
                hosts[entry["Key"].removeprefix(keys.VOLUMES)] = host
    return hosts


def _read_anonymous_volumes(remote: Remote, headers: Mapping[str, str], consistency: str) -> dict[str, tuple[str, ...]]:
    response = remote.http.request("GET", f"/v1/kv/{keys.ANONYMOUS_VOLUMES}?raw{consistency}", None, headers)
    entries = valid_entries(AnonymousVolumes, parse_json(response.body)) if response.status == 200 else {}
    return {name: volumes.paths for name, volumes in entries.items()}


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
    writes = [
        {"KV": {"Verb": "set", "Key": key, "Value": encode_txn_value(value)}} for key, value in values.items() if value
    ]

    def write(consul: Consul) -> bool:
        consul.request("PUT", "/v1/txn", writes)
        return True

    query_first_server(servers, write)


def encode_txn_value(message: object) -> str:
    """Encode a message as base64 JSON, the format of values in a Consul transaction."""
    return base64.b64encode(encode(message)).decode()
