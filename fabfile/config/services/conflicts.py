"""Find conflicts between the application being deployed and the others on the cluster.

Only the others' published specs and routes are needed. Whichever application came first keeps a domain, port, name or path.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace

from nexus_agents.protocol.routes import GUEST_MARKER, Route
from nexus_agents.protocol.shared_paths import find_sharing_route
from nexus_agents.protocol.spec import ServiceSpec, writes_data

from ...common.errors import KeyPath, ValidationError
from ..model.routes import ServiceRoute
from ..model.service import (
    OLD_COPY_PATTERN,
    VOLUMES_DIRECTORY,
    Published,
    Service,
    Services,
    desired_routes,
    host_path,
)
from .keys.network import SHARED_NETWORK_PREFIX
from .keys.ports import host_ports, ports_overlap
from .keys.volumes import find_redirectable_mounts, writable_directories

_MANAGED_DATA = re.compile(
    rf"(?:{VOLUMES_DIRECTORY}/(?P<volume>[^/]+)|/var/lib(?:/private)?/nexus-svc-(?P<service>[^/.]+)).*"
)

_Problems = Iterator[tuple[KeyPath, str]]  # the paths are relative to a service


def with_domain_owners(services: Services, published: Published) -> Services:
    """Mark each route on another application's domain as a guest's. `find_conflicts` checks that its path is shared."""
    # The record keeps a guest from becoming the owner, without access rules, if the owner's routes are lost.
    record = published.records.get(services.app)
    owners = dict(record.domain_owners) if record else {}
    owners |= {name: r.app for r in published.routes if r.app != services.app and not r.owner for name in r.domains}

    def mark(route: ServiceRoute) -> ServiceRoute:
        owner = next(filter(None, map(owners.get, route.domains)), "")
        return replace(route, owner=owner, allow_from=(*route.networks, GUEST_MARKER)) if owner else route

    return replace(services, entries=tuple(service.map_routes(mark) for service in services))


def find_conflicts(services: Services, published: Published, volume_owners: Mapping[str, str]) -> list[ValidationError]:
    """Return an error for each thing that the services need and another application has. Each names that application.

    Args:
        published: What the cluster runs. The entries of `services.app` are ignored.
        volume_owners: The application of each volume, including the retained volumes of removed applications.
    """
    others = [spec for spec in published.services.values() if spec.app != services.app]
    # A service whose spec is unreadable still serves its routes.
    routes = [route for route in published.routes if route.app != services.app and not route.owner]
    all_routes = (*routes, *(route for service in services for route in service.all_routes))
    complete = {domain for route in all_routes if route.path == "/" for domain in route.domains}
    volumes = {volume: app for volume, app in volume_owners.items() if app != services.app}
    volumes |= {volume.source: spec.app for spec in others for volume in spec.volumes if volume.is_named}
    errors: dict[tuple[str, KeyPath], ValidationError] = {}  # only the first for each key
    for service in services:
        for path, message in (
            *_name_conflicts(service, others, volumes),
            *_domain_conflicts(service, routes, complete),
            *_port_conflicts(service, others),
            *_path_conflicts(service, others, volumes),
            *_account_conflicts(service, others),
        ):
            errors.setdefault((service.name, path), service.error_at(path, message))
    return [*errors.values(), *_find_displaced_guests(services, published.routes)]


def _find_displaced_guests(services: Services, published: Sequence[Route]) -> Iterator[ValidationError]:
    """Yield an error for each route of another application that the load balancers would no longer serve."""
    desired = desired_routes(services).routes
    for guest in (route for route in published if route.owner == services.app):
        if find_sharing_route(guest, published) and not find_sharing_route(guest, desired):
            problem = f"{guest.domain}{guest.path} would no longer be shared with the application {guest.app}"
            yield ValidationError(("services",), f"{problem}; remove that route from {guest.app} first", None)


def find_identity_conflict(services: Services, deployed: Services) -> list[ValidationError]:
    """Return an error if the deployed application has the same name, but comes from another `app` and environment."""
    if deployed.environment == services.environment:
        return []
    app = deployed.app.removesuffix(f"-{deployed.environment}")
    owner = f"the environment {deployed.environment} of {app}" if deployed.environment else "another application"
    line = next((service.key_lines.get(("app",)) for service in services), None)
    return [ValidationError(("app",), f"{services.app} is already the name of {owner}", line)]


def _name_conflicts(service: Service, others: Sequence[ServiceSpec], volumes: Mapping[str, str]) -> _Problems:
    """Find equal qualified names. They occur because the default application's names may contain `_`."""
    for other in others:
        if other.name == service.name:
            yield (), f"its full name, {service.name}, is a service of the application {other.app}"
        for network in sorted({*service.networks} & {*other.networks}):
            if not network.startswith(SHARED_NETWORK_PREFIX):
                yield ("networks",), f"{network} is a private network of the application {other.app}"
    for n, volume in enumerate(service.volumes):
        if app := _volume_owner(volume.source, volumes):
            yield ("volumes", n), f"{volume.source} is a volume of the application {app}"


def _volume_owner(name: str, volumes: Mapping[str, str]) -> str | None:
    """Return the application of a volume, or of the old copy that a restore or a move left of it."""
    copy = OLD_COPY_PATTERN.fullmatch(name)
    return volumes.get(name) or (volumes.get(copy["name"]) if copy else None)


def _domain_conflicts(service: Service, routes: Sequence[Route], complete: Set[str]) -> _Problems:
    """Find domains of others. The owner must allow a guest, because all paths share cookies and the certificate.

    Args:
        routes: The routes of other applications on their own domains.
        complete: The domains that have a route for `/`. The domain `*` gets the remaining paths of the others.
    """
    keys = [(*key, "domain") for key, _ in service.keyed_routes]
    for key, route in zip(keys, service.route_entries(), strict=True):
        if route.owner:
            if not (sharing := find_sharing_route(route, routes)):
                yield key, _describe_unshared(route, routes)
            elif route.accounts and sharing.accounts and route.accounts.keys().isdisjoint(sharing.accounts):
                yield key, f"no user could pass the basic_auth of both this route and {route.owner}; remove this one"
            continue
        for domain in route.domains:
            for theirs, app in ((name, other.app) for other in routes for name in other.domains):
                if domain == theirs:
                    yield key, f"{domain} belongs to the application {app}"
                elif _matches_wildcard(domain, theirs) or _matches_wildcard(theirs, domain):
                    yield key, f"{domain} overlaps {theirs}, which belongs to the application {app}"
                elif theirs == "*" and domain not in complete:
                    yield key, f"the other paths of {domain} would go to the domain * of the application {app}; route / too"
                elif domain == "*" and theirs not in complete:
                    yield key, f"* would get the unrouted paths of {theirs}, which belongs to the application {app}"


def _describe_unshared(guest: Route, routes: Sequence[Route]) -> str:
    owned = [name for name in guest.domains if any(name in r.domains for r in routes if r.app == guest.owner)]
    problem = f"{(owned or guest.domains)[0]} belongs to the application {guest.owner}"
    if not owned:
        return f"{problem}, whose route is missing; deploy {guest.owner} first, or remove this route"
    if guest.path == "/" or "*" in owned[0]:
        return problem
    if guest.custom_certificate or guest.share:
        return f"{problem}, so this route cannot set tls or share"
    route = f"its route that serves {', '.join(name + guest.path for name in guest.domains)}"
    return f"{problem}; {route} must have a shorter path and `share: {{{guest.path}: {guest.app}}}`"


def _matches_wildcard(domain: str, wildcard: str) -> bool:
    return wildcard == f"*.{domain.partition('.')[2]}"


def _port_conflicts(service: Service, others: Sequence[ServiceSpec]) -> _Problems:
    for key, port in host_ports(service):
        for other in others:
            if any(ports_overlap(port, theirs) for _, theirs in host_ports(other)):
                yield (key,), f"port {port.host}/{port.protocol} of the hosts is used by the application {other.app}"


def _account_conflicts(service: Service, others: Sequence[ServiceSpec]) -> _Problems:
    """Find commands with the same account on the hosts. Root is exempt, because it can read everything anyway."""
    accounts = {spec.user.partition(":")[0]: spec.app for spec in others if spec.user and spec.image is None}
    user = (service.user or "").partition(":")[0]
    if service.image is None and user in accounts and user != "root":
        yield ("user",), f"the application {accounts[user]} runs as {user} too, so each could read the other's secrets"


def _path_conflicts(service: Service, others: Sequence[ServiceSpec], volumes: Mapping[str, str]) -> _Problems:
    """Find host paths with another application's data. One may read a directory that both name, but only one may write."""
    apps = {other.name: other.app for other in others}
    for n, mount in enumerate(service.volumes):
        path = host_path(mount)
        data = _MANAGED_DATA.fullmatch(path)
        if data and (app := _volume_owner(data["volume"] or "", volumes) or apps.get(data["service"])):
            yield ("volumes", n), f"{path} has data of the application {app}"
        if path == VOLUMES_DIRECTORY and volumes:
            yield ("volumes", n), f"{path} has data of the application {min(volumes.values())}"
        for other in others:
            for theirs in other.volumes:
                if host_path(theirs) == path and (mount.is_named or (writes_data(mount) and writes_data(theirs))):
                    yield ("volumes", n), f"the application {other.app} also uses {path}"
    for key, path, parent in find_redirectable_mounts(service, writable_directories(others)):
        app = apps.get(parent.service, service.app)
        yield key, f"{path} is inside {parent.directory}, where the application {app} could replace it with a symlink"
    writable = writable_directories([service])
    for other in others:
        for _, path, parent in find_redirectable_mounts(other, writable):
            yield (
                ("volumes",),
                f"{parent.directory} is writable and contains {path}, which the application {other.app} mounts",
            )
