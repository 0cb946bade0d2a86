"""Decide whether a guest, an application that does not own a domain, may serve a path of it.

A guest's route only names the owner. The load balancers look up the owner's current access rules, so a change needs no
deploy of the guest, and they omit the guest's route if the owner's is missing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from .routes import Route

AnyRoute = TypeVar("AnyRoute", bound=Route)


def path_prefix(path: str) -> str:
    """Return a path in the form in which paths are compared. Caddy matches them case-insensitively."""
    return f"{path.lower().rstrip('/')}/"


def path_contains(outer: str, inner: str) -> bool:
    """Return whether `inner` is `outer` or is below it."""
    return path_prefix(inner).startswith(path_prefix(outer))


def find_sharing_route(guest: Route, routes: Iterable[AnyRoute]) -> AnyRoute | None:
    """Return the owner's route that shares the guest's path on all its domains, or None if there is no such route.

    Only the route that would otherwise get the requests counts, so that a guest cannot bypass a more specific one.
    """
    if not guest.owner or guest.share or guest.custom_certificate:
        return None
    domains = set(guest.domains)
    owned = (r for r in routes if r.app == guest.owner and not r.owner and domains.intersection(r.domains))
    route = max((r for r in owned if path_contains(r.path, guest.path)), key=lambda r: len(r.path), default=None)
    if route is None or path_contains(guest.path, route.path):
        return None
    served = {route.domain} if route.redirect else set(route.domains)
    shared = max((path for path in route.share if path_contains(path, guest.path)), key=len, default="")
    return route if domains <= served and route.share.get(shared) == guest.app else None


def governing_routes(route: AnyRoute, routes: Iterable[AnyRoute]) -> tuple[AnyRoute, ...]:
    """Return the routes whose access rules a request must pass, in order: the owner's, if any, and the route itself."""
    sharing = find_sharing_route(route, routes)
    return (sharing, route) if sharing else (route,)


def has_access_rules(route: Route, routes: Iterable[Route]) -> bool:
    """Return whether the route or its owner restricts access."""
    return any(r.is_restricted for r in governing_routes(route, routes))
