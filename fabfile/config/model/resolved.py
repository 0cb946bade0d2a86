"""Services as a deploy has resolved them. Only these can be planned, delivered and published.

They are subtypes of the declared ones, so every check accepts both. A pass that may run on either is generic in `Services`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any, override

from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import with_current_settings

from .service import Service, Services


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedService(Service):
    """A service with the digests of its images, sources and secrets. A database has become its servers and its proxy.

    The inherited fields describe the version in services.yml.

    Attributes:
        rollback_spec: The previous version, while a rollback keeps it active.
    """

    rollback_spec: ServiceSpec | None = None

    @override
    def spec(self) -> ServiceSpec:
        """Return the spec to publish, which differs from services.yml after a rollback."""
        configured = super().spec()
        return configured if self.rollback_spec is None else with_current_settings(self.rollback_spec, configured)


@dataclass(frozen=True, slots=True)
class ResolvedServices(Services):
    """The services of an application, as `build_application` returns them."""

    entries: tuple[ResolvedService, ...] = ()

    @override
    def __iter__(self) -> Iterator[ResolvedService]:
        return iter(self.entries)


def as_resolved(services: Services) -> ResolvedServices:
    """Mark services whose digests are filled in as resolved. Only `build_application` may call this."""
    arguments = _arguments(services)
    arguments["entries"] = tuple(ResolvedService(**_arguments(service)) for service in services)
    return ResolvedServices(**arguments)


def _arguments(value: Service | Services) -> dict[str, Any]:
    return {item.name: getattr(value, item.name) for item in fields(value) if item.init}
