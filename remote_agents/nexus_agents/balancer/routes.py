"""Parse, validate and order routes and their options.

A valid route can neither break Caddy's configuration nor inject placeholders. Caddy expands placeholders such as
`{env.HOME}` in configuration strings, so domains and paths must not contain braces, and braces in header values are
escaped (`caddy.proxy.escape_braces`).
"""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, fields, replace

from ..protocol import routes
from ..protocol.codec import Rejected
from ..protocol.routes import Scheme

CATCH_ALL = "*"  # the domain that matches every name without a route of its own
HEALTH_PATH = "/.nexus/health"  # the load balancer answers it itself, on every domain
MAX_TIMEOUT = 24 * 3600.0  # seconds; a larger value is assumed to be a typo
SERVICE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_HOSTNAME = re.compile(rf"(?=.{{1,253}}\Z)(?:{_LABEL}\.)*{_LABEL}")
_WILDCARD = re.compile(rf"(?=.{{1,253}}\Z)\*(?:\.{_LABEL}){{2,}}")
# Excludes `*?[\` (globs in Caddy), `%` (makes Caddy match escaped paths) and braces (placeholders).
_PATH = re.compile(r"(?:/[a-z0-9._~!$&'()+,;=:@-]+)*")
_HEADER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}")
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e]{0,8192}")  # must accept every value that services.yml validation accepts
_FORBIDDEN_HEADERS = {"Connection", "Content-Length", "Keep-Alive", "Te", "Trailer", "Transfer-Encoding", "Upgrade"}
_FIELDS = tuple(item.name for item in fields(routes.Route))


@dataclass(frozen=True, slots=True, kw_only=True)
class Route(routes.Route):
    """A normalized route: lowercase domains and path, no trailing slash (so `/` is ""), and canonical header names."""

    redirect_target: str = ""  # if set, the route only redirects to this domain; `order_routes` creates such routes


class InvalidRouteError(ValueError):
    """A route cannot be published. The message is the reason."""


def resolve_conflicts(routes: Iterable[Route]) -> tuple[list[Route], list[tuple[str, str]]]:
    """Give each domain and path to one route. Return the routes, longest path first, and (service, error) pairs.

    The service whose name sorts first wins. The other route keeps its remaining domains, unless it lost its first one.
    """
    ordered = sorted(routes, key=lambda r: (bool(r.owner), r.service))  # a guest never displaces an owner
    valid: list[Route] = []
    errors: list[tuple[str, str]] = []
    taken: dict[tuple[str, str], str] = {}
    for index, route in enumerate(ordered):
        lost = [name for name in route.domains if (name, route.path) in taken]
        if lost and route in ordered[:index]:
            continue  # an exact duplicate is not a conflict
        owners = {name: taken[name, route.path] for name in lost}
        errors += [(route.service, f"{name}{route.path or '/'} is already used by {owners[name]}") for name in lost]
        if route.domain not in lost:
            valid.append(replace(route, aliases=tuple(name for name in route.aliases if name not in lost)))
            taken.update({(name, route.path): route.service for name in valid[-1].domains})
    return sorted(valid, key=lambda r: (-len(r.path), r.path, r.domain)), errors


def decoding_errors(rejected: Iterable[Rejected]) -> list[tuple[str, str]]:
    """Return (service, error) for each route that could not be decoded."""
    return [
        (loggable_service(entry.data.get("service") if isinstance(entry.data, dict) else None), str(entry.error))
        for entry in rejected
    ]


def loggable_service(name: object) -> str:
    """Return an untrusted service name if it is valid, otherwise `?`."""
    return name if isinstance(name, str) and SERVICE_NAME.fullmatch(name) else "?"


def order_routes(routes: Iterable[Route]) -> list[Route]:
    """Return the routes in matching order: exact names, wildcards, then the catch-all, each with the longest path first.

    Routes are split so that each has only one kind of domain. A route with HTTPS upstreams gets a single domain, because
    a kept connection has one TLS server name.
    """
    parts = [part for route in routes for part in _split_route(route)]
    return sorted(parts, key=lambda r: (_specificity(r.domain), -len(r.path), r.path, r.domain))


def _split_route(route: Route) -> Iterator[Route]:
    served = route.domains
    if route.redirect:
        served = (route.domain,)
        for names in _group_by_specificity(route.aliases):
            yield replace(route, domain=names[0], aliases=names[1:], redirect_target=route.domain)
    for names in [(name,) for name in served] if route.scheme is Scheme.HTTPS else _group_by_specificity(served):
        yield replace(route, domain=names[0], aliases=names[1:])


def _group_by_specificity(names: Iterable[str]) -> list[tuple[str, ...]]:
    listed = list(names)
    kinds = (tuple(name for name in listed if _specificity(name) == kind) for kind in range(3))
    return [kind for kind in kinds if kind]


def _specificity(domain: str) -> int:
    return 2 if domain == CATCH_ALL else int(is_wildcard(domain))


def is_wildcard(domain: str) -> bool:
    """Return whether `domain` matches more than one name."""
    return domain.startswith("*")


def domain_matches(domain: str, name: str) -> bool:
    """Return whether `name` matches `domain`. As in Caddy and in certificates, `*.` matches exactly one label."""
    return domain in (name, CATCH_ALL) or (is_wildcard(domain) and name.partition(".")[2] == domain[2:])


def format_ip_address(value: object) -> str | None:
    """Format an IP address for use in `ADDRESS:PORT`, with brackets for IPv6.

    Return None for anything else, such as a hostname or `unix//run/caddy/admin.sock`.
    """
    try:
        parsed = ipaddress.ip_address(value) if isinstance(value, str) and "%" not in value else None
    except ValueError:
        return None
    return None if parsed is None else f"[{parsed}]" if parsed.version == 6 else str(parsed)


def normalize_route(route: routes.Route) -> Route:
    """Validate and normalize a route, except for the options that `caddy.middleware.check_options` validates.

    Raises:
        InvalidRouteError: A field is invalid.
    """
    if isinstance(route, Route):
        return route
    if not SERVICE_NAME.fullmatch(route.service):
        raise InvalidRouteError(f"{_short_repr(route.service)} is not a valid service name")
    if not 0 < route.timeout <= MAX_TIMEOUT:
        raise InvalidRouteError(f"timeout: {_short_repr(route.timeout)} is out of range (0-{MAX_TIMEOUT:.0f} s)")
    if route.port is not None and not 0 < route.port < 65536:
        raise InvalidRouteError(f"port: {_short_repr(route.port)} is out of range (1-65535)")
    if route.ask and not (_PATH.fullmatch(route.ask.lower().rstrip("/")) and route.ask.startswith("/")):
        raise InvalidRouteError(f"tls.ask: {_short_repr(route.ask)} is not a valid path")
    domain, path, headers = _parse_domain(route.domain), _parse_path(route.path), _parse_headers(route.headers)
    aliases = tuple(sorted({_parse_domain(name) for name in route.aliases} - {domain}))
    values = {name: getattr(route, name) for name in _FIELDS}
    values.update(domain=domain, aliases=aliases, path=path, headers=headers, allow_from=route.networks)
    values.update(timeout=max(math.ceil(route.timeout * 1000), 1) / 1000)
    return Route(**values)


def _parse_domain(value: str) -> str:
    name = value.lower()
    if (ip := format_ip_address(name)) is not None:
        return ip.strip("[]")
    if name != CATCH_ALL and not _HOSTNAME.fullmatch(name) and not _WILDCARD.fullmatch(name):
        raise InvalidRouteError(f"domain: {_short_repr(value)} is not a valid hostname")
    return name


def _parse_path(value: str) -> str:
    path = value.lower().rstrip("/")
    if not value.startswith("/") or not _PATH.fullmatch(path) or {".", ".."} & set(path.split("/")):
        raise InvalidRouteError(f"path: {_short_repr(value)} is not a valid path")
    return path


def _parse_headers(value: Mapping[str, str | None]) -> dict[str, str | None]:
    headers: dict[str, str | None] = {}
    for name, text in sorted(value.items()):
        if not _HEADER_NAME.fullmatch(name) or canonical_header(name) in _FORBIDDEN_HEADERS:
            raise InvalidRouteError(f"headers: {_short_repr(name)} is invalid or cannot be set")
        headers[canonical_header(name)] = None if text is None else _parse_header_value(name, text)
    return headers


def _parse_header_value(name: str, text: str) -> str:
    # Caddy versions differ in whether they remove a backslash before a brace.
    if not _HEADER_VALUE.fullmatch(text) or r"\{" in text or r"\}" in text:
        raise InvalidRouteError(f"headers: the value of {name} must be one line of plain text")
    return text


def canonical_header(name: str) -> str:
    """Capitalize a header name: `x-frame-options` becomes `X-Frame-Options`."""
    return "-".join(part.capitalize() for part in name.split("-"))


def _short_repr(value: object) -> str:
    return repr(value)[:80]
