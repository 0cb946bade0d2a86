"""Give the services, volumes and networks of an application their cluster-wide names.

This runs once, after services.yml is validated. DNS names (`aliases`, `hostname`) and the names of secrets stay as written,
because they are looked up together with `ServiceSpec.app`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from nexus_agents.protocol.applications import qualified_name

from ...common.errors import KeyPath, ValidationError
from ..model.routes import ServiceRoute
from ..model.service import Service, Services
from .keys.image import default_image_name
from .keys.network import SHARED_NETWORK_PREFIX

MAX_QUALIFIED_LENGTH = 63  # a DNS label; also the limit for the default application's volumes and networks
LONG_NAME_HINT = "shorten the name, or that of the application or environment"


def qualify(services: Services, app: str) -> Services:
    """Return the services of a parsed file as those of the application `app`."""
    # Images that are named after their service. A name that the operator chose may be used by a Dockerfile, so it stays.
    built = {s.image for s in services if s.image_build and s.image == default_image_name(s.name)}
    entries = (_qualify_service(service, app) for service in services)
    return replace(services, app=app, entries=tuple(_qualify_image(service, built) for service in entries))


def _qualify_service(service: Service, app: str) -> Service:
    name = partial(qualified_name, app)

    def qualify_route(route: ServiceRoute) -> ServiceRoute:
        auth = route.forward_auth
        return replace(route, forward_auth=replace(auth, service=name(auth.service))) if auth else route

    return replace(
        service,
        app=app,
        name=name(service.name),
        depends_on=tuple(map(name, service.depends_on)),
        near=service.near and name(service.near),
        awaited_releases=tuple(map(name, service.awaited_releases)),
        networks=tuple(sorted(n if n.startswith(SHARED_NETWORK_PREFIX) else name(n) for n in service.networks)),
        volumes=tuple(replace(v, source=name(v.source)) if v.is_named else v for v in service.volumes),
        volume_backups={v if v.startswith("/") else name(v): backup for v, backup in service.volume_backups.items()},
        standby_volumes=tuple(map(name, service.standby_volumes)),
        volume_writers={target: tuple(map(name, writers)) for target, writers in service.volume_writers.items()},
        route=qualify_route(service.route) if service.route else None,
        routes=tuple(map(qualify_route, service.routes)),
    )


def _qualify_image(service: Service, built: set[str]) -> Service:
    if service.image and (service.image_build or service.local) and service.image.removesuffix(":latest") in built:
        return replace(service, image=qualified_name(service.app, service.image))
    return service


def find_long_names(services: Services) -> Iterator[ValidationError]:
    """Yield an error for each qualified name that is too long."""
    for service in services:
        names: list[tuple[KeyPath, str]] = [((), service.name)]
        names += [(("volumes", n), volume.source) for n, volume in enumerate(service.volumes) if volume.is_named]
        names += [(("networks",), name) for name in service.networks if not name.startswith(SHARED_NETWORK_PREFIX)]
        for key, name in names:
            if len(name) > MAX_QUALIFIED_LENGTH:
                yield service.error_at(key, f"the full name {name} is longer than {MAX_QUALIFIED_LENGTH} characters")
