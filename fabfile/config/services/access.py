"""Resolve the access restrictions of an application's routes, so that each published route states its own.

Each kind of restriction is resolved separately. A route that does not set a kind inherits it from:

- the route that would get its requests if it did not exist, whichever service that belongs to;
- the routes that lead to the same pages under another name.

A route that sets nothing only adds ways to inherit, so it never admits another client. If a restricted path has no route
under one of a site's names, one is derived from the route that serves it there. The load balancers know nothing of this.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from typing import Any

from nexus_agents.protocol.shared_paths import path_prefix
from nexus_agents.protocol.spec import PortProtocol

from ...common.errors import InputError, KeyPath, ValidationError
from ..model.routes import ACCESS_KEYS, ANY_ADDRESS, EVERYONE, ServiceRoute
from ..model.service import Service, Services
from ..yaml.schema import raise_if_errors
from .private_names import is_private_address

ACCESS_HINT = "see Restrict access in docs/guides/domains.md"
MAX_DERIVED_PATHS = 5000  # names times restricted paths; about as many routes exceed the size limit anyway
_OPENING = {"allow_from": ANY_ADDRESS, "basic_auth": "basic_auth: false", "forward_auth": "forward_auth: false"}
_CATCH_ALL = "*"


@dataclass(frozen=True, slots=True, eq=False)
class _Entry:
    """A declared route.

    Attributes:
        prefix: Its path, in the form in which paths are compared.
        pages: The service, the port and the stripped prefix. Entries with equal ones serve the same page at each path.
    """

    service: Service
    route: ServiceRoute
    key: KeyPath
    prefix: str
    pages: tuple[str, int | None, str]

    @property
    def url(self) -> str:
        return self.route.domain + self.route.path

    def serves(self, name: str) -> bool:
        """Return whether it answers under one of its names, instead of redirecting."""
        return name == self.route.domain or not self.route.redirect

    def sets(self, kind: str) -> bool:
        return bool(getattr(self.route, kind)) or kind in self.route.opened

    def restricts(self, kind: str) -> bool:
        return self.sets(kind) and kind not in self.route.opened

    def error(self, message: str, *key: str) -> ValidationError:
        return self.service.error_at((*self.key, *key) or ("domain",), message)


_Node = tuple[_Entry, str]  # a route under one of its names
_Rules = Mapping[str, _Entry]  # kind of restriction -> the entry whose value applies


@dataclass(slots=True)
class _Table:
    """The declared routes, and the result for each of them."""

    entries: Sequence[_Entry]
    by_prefix: dict[str, list[_Entry]] = field(default_factory=dict)
    by_url: dict[tuple[str, str], _Entry] = field(default_factory=dict)
    # A node has its own prefix, and each one below it at which the rules change.
    rules: dict[_Node, dict[str, _Rules]] = field(default_factory=lambda: defaultdict(dict))
    derived: int = 0  # the number of those below

    def __post_init__(self) -> None:
        for entry in self.entries:
            self.by_prefix.setdefault(entry.prefix, []).append(entry)
            self.by_url.update({(name, entry.prefix): entry for name in entry.route.domains})

    def matches(self, name: str, prefix: str) -> list[_Node]:
        """Return the routes that match a request, in the order in which the load balancers try them."""
        names = dict.fromkeys((name, f"*.{name.partition('.')[2]}", _CATCH_ALL))
        return [(self.by_url[n, p], n) for n in names for p in _enclosing(prefix) if (n, p) in self.by_url]

    def rules_at(self, node: _Node, prefix: str) -> _Rules:
        return next((self.rules[node][p] for p in _enclosing(prefix) if p in self.rules[node]), {})


def resolve_access(services: Services) -> Services:
    """Return the services with the inherited restrictions in their routes, and with the derived routes.

    Raises:
        InputError: A restriction cannot be inherited, or `strip` or `publish` bypasses one.
    """
    table = _Table([entry for service in services for entry in _entries(service)])
    errors: list[ValidationError] = []
    for prefix in sorted(table.by_prefix, key=len):
        errors += _resolve_path(table, prefix)
        if table.derived > MAX_DERIVED_PATHS:
            problem = f"restrictions cover more than {MAX_DERIVED_PATHS} paths under the sites' other names"
            raise InputError([f"{services.file_name}: {problem}"], "use fewer domains, or restrict a common parent path")
    raise_if_errors(dict.fromkeys(errors), services.file_name, ACCESS_HINT)
    errors = [*_find_unusable_logins(table), *_find_strip_bypasses(table), *_find_publish_bypasses(table)]
    raise_if_errors(dict.fromkeys(errors), services.file_name, ACCESS_HINT)
    routes = {(entry.service.name, entry.key): _resolved_routes(entry, table) for entry in table.entries}
    return replace(services, entries=tuple(_with_routes(service, routes) for service in services))


def _entries(service: Service) -> Iterator[_Entry]:
    for key, route in service.keyed_routes:
        prefix = path_prefix(route.path)
        yield _Entry(service, route, key, prefix, (service.name, _target(service, route), prefix if route.strip else "/"))


def _target(service: Service, route: ServiceRoute) -> int | None:
    """Return the instance's port to which a route leads."""
    ports = (p.container for p in service.ports if p.host == route.port and p.protocol == PortProtocol.TCP and not p.public)
    return next(ports, service.target_port or service.port)


def _enclosing(prefix: str) -> list[str]:
    """Return a prefix and those above it, longest first."""
    return [prefix[: n + 1] for n in reversed(range(len(prefix))) if prefix[n] == "/"]


def _resolve_path(table: _Table, prefix: str) -> Iterator[ValidationError]:
    """Record the rules for one path under every name. Shorter paths must be resolved first."""
    entries = [entry for enclosing in _enclosing(prefix) for entry in table.by_prefix.get(enclosing, ())]
    if not (kinds := [kind for kind in ACCESS_KEYS if any(entry.restricts(kind) for entry in entries)]):
        return
    matches = {name: table.matches(name, prefix) for entry in entries for name in entry.route.domains}
    reached = {kind: _spread(kind, matches) for kind in kinds}
    for name, (node, *_) in matches.items():
        entry, rules = node[0], {}
        if not entry.serves(name):
            continue
        url = name + table.by_prefix[prefix][0].route.path
        for kind in (kind for kind in kinds if reached[kind][node]):
            sources = sorted(reached[kind][node], key=lambda source: (source is not entry, source.url))
            if strictest := next((s for s in sources if all(_is_as_strict(kind, s, other) for other in sources)), None):
                rules[kind] = strictest
            else:
                problem = f"{url} would inherit different values of {kind} from {' and '.join(s.url for s in sources)}"
                yield entry.error(f"{problem}; set {kind} on a route for that domain and path")
        if entry.prefix == prefix or _values(rules) != _values(table.rules_at(node, prefix)):
            table.rules[node][prefix] = rules
            table.derived += entry.prefix != prefix


def _spread(kind: str, matches: Mapping[str, Sequence[_Node]]) -> dict[_Node, set[_Entry]]:
    """Return the entries whose restriction reaches each node. `matches` has the routes for one path, by name."""
    reached: dict[_Node, set[_Entry]] = {}
    heirs: dict[_Node, list[_Node]] = defaultdict(list)
    peers: dict[object, list[tuple[_Node, int]]] = defaultdict(list)  # each accepts only prefixes longer than its number
    for name, chain in matches.items():
        for n, node in enumerate(node for node in chain if node[1] == name):
            entry = node[0]
            above = [other for other in chain[n:] if other[1] != _CATCH_ALL or other[0].service is entry.service]
            # A path that another service restricts is restricted under this route's other names too.
            reached[node] = {below for below, _ in chain[:n] if below.restricts(kind)}
            if entry.restricts(kind) and not _is_replaced(kind, entry, matches):
                reached[node].add(entry)
            if not entry.sets(kind):
                for parent in (*above[1:2], *[other for other in above[1:] if other[1] == _CATCH_ALL][:1]):
                    heirs[parent].append(node)
            if entry.serves(name):
                nearest = next((other for other, _ in above if other.sets(kind)), None)
                peers[entry.pages].append((node, len(nearest.prefix) if nearest and nearest.pages == entry.pages else 0))
    pending = [(node, source) for node, sources in reached.items() for source in sources]
    shared: set[tuple[object, _Entry]] = set()
    while pending:
        (entry, name), source = pending.pop()
        receivers = list(heirs[entry, name])
        if entry.serves(name) and (entry.pages, source) not in shared:
            shared.add((entry.pages, source))
            receivers += [node for node, length in peers[entry.pages] if len(source.prefix) > length]
        for node in receivers:
            if source not in reached[node]:
                reached[node].add(source)
                pending.append((node, source))
    return reached


def _is_replaced(kind: str, entry: _Entry, matches: Mapping[str, Sequence[_Node]]) -> bool:
    """Return whether a route below the entry restricts the same pages. Its value applies under all of the entry's names."""
    return any(
        other.pages == entry.pages and len(other.prefix) > len(entry.prefix) and other.restricts(kind)
        for name in entry.route.domains
        for other, matched in matches[name]
        if matched == name
    )


def _values(rules: _Rules) -> dict[str, Any]:
    return {kind: getattr(source.route, kind) for kind, source in rules.items()}


def _is_as_strict(kind: str, one: _Entry, other: _Entry) -> bool:
    """Return whether `other` admits every client that `one` admits."""
    if kind == "basic_auth":
        return one.route.basic_auth.items() <= other.route.basic_auth.items()
    if kind == "forward_auth":
        return one.route.forward_auth == other.route.forward_auth
    inner, outer = ([ip_network(text) for text in entry.route.allow_from] for entry in (one, other))
    return all(any(network[0] in wider and network[-1] in wider for wider in outer) for network in inner)


def _restricted_paths(table: _Table) -> Iterator[tuple[_Entry, str, str, str, _Entry]]:
    """Yield (entry, name, prefix, kind, source) for each restriction that applies."""
    for (entry, name), by_prefix in list(table.rules.items()):
        for prefix, rules in by_prefix.items():
            yield from ((entry, name, prefix, kind, source) for kind, source in rules.items())


def _url(name: str, prefix: str) -> str:
    return name + (prefix.rstrip("/") or "/")


def _find_unusable_logins(table: _Table) -> Iterator[ValidationError]:
    """Yield an error for each inherited restriction that the route cannot apply."""
    for entry, name, prefix, kind, source in _restricted_paths(table):
        auth, problem = source.route.forward_auth, f"{_url(name, prefix)} inherits {kind} from {source.url}"
        if name == _CATCH_ALL and kind != "allow_from":
            fix = f'remove *, or give it a route for that path with "{_OPENING[kind]}" and allow_from'
            yield entry.error(f"{problem}, but the domain * is unencrypted; {fix}")
        elif kind == "forward_auth" and auth and auth.service == entry.service.name != source.service.name:
            yield entry.error(f'{problem}, so the login page would require a login; set "{_OPENING[kind]}" on its route')
        elif entry.route.strip and prefix != entry.prefix:  # a derived route would strip the longer path
            yield entry.error(f"{problem}, but this route strips a shorter path; add a route for that one", "strip")


def _find_strip_bypasses(table: _Table) -> Iterator[ValidationError]:
    """Yield an error for each restricted page that `strip` makes available at a second path."""
    by_port: dict[object, dict[object, list[_Entry]]] = defaultdict(lambda: defaultdict(list))
    for entry in table.entries:
        by_port[entry.pages[:2]][entry.pages].append(entry)
    restricted = {(entry.pages, kind) for entry, _, _, kind, _ in _restricted_paths(table)}
    for entry, name, prefix, kind, source in _restricted_paths(table):
        for other in (o for pages, group in by_port[entry.pages[:2]].items() if pages != entry.pages for o in group):
            # These two restrict a second path in order to close a bypass, and are not pages to protect themselves.
            if other.route.strip and prefix.startswith(other.prefix) and name in other.route.domains:
                continue
            if entry.route.strip and not other.route.strip and (other.pages, kind) in restricted:
                continue
            if url := _find_bypass(table, other, prefix.removeprefix(entry.pages[2]), kind, source):
                problem = f"{source.url} has {kind}, but because of strip, {url} serves the same pages"
                fix = f"set {kind} there too or, if it is meant to be open, {_OPENING[kind]}"
                yield (other if other.route.strip else entry).error(f"{problem}; {fix}", "strip")


def _find_bypass(table: _Table, entry: _Entry, page: str, kind: str, source: _Entry) -> str:
    """Return a URL at which the entry serves the instance's `page` without the source's restriction, or an empty string."""
    shorter, prefix = sorted((entry.pages[2] + page, entry.prefix), key=len)
    for name in filter(entry.serves, entry.route.domains) if prefix.startswith(shorter) else ():
        chain = table.matches(name, prefix)
        is_meant = next((above.pages == entry.pages for above, _ in chain if above.sets(kind)), False)
        applied = table.rules_at(chain[0], prefix).get(kind)
        if chain[0][0] is entry and not is_meant and not (applied and _is_as_strict(kind, applied, source)):
            return _url(name, prefix)
    return ""


def _find_publish_bypasses(table: _Table) -> Iterator[ValidationError]:
    """Yield an error for each published port that leads every client to a restricted route's port."""
    restricted = {entry.pages[:2]: (entry.service, source) for entry, *_, source in reversed([*_restricted_paths(table)])}
    for (_, target), (service, source) in restricted.items():
        for port in service.ports:
            is_open = port.public and not port.allow_from and not (port.address and is_private_address(port.address))
            if is_open and port.protocol == PortProtocol.TCP and port.container == target:
                problem = f"port {port.host} is open to everyone, which bypasses the restriction of {source.url}"
                fix = f"remove the entry, or set its allow_from; if that is meant, use {ANY_ADDRESS}"
                yield service.error_at(("publish",), f"{problem}; {fix}")


def _resolved_routes(entry: _Entry, table: _Table) -> list[ServiceRoute]:
    """Return the entry's route with its restrictions, followed by the routes that are derived from it."""
    route, first = entry.route, entry.route.domain
    groups: list[tuple[str, _Rules, list[str]]] = []  # the names that have the same rules at a prefix
    for name in route.domains:
        by_prefix = (
            table.rules[entry, name] if entry.serves(name) else {entry.prefix: table.rules_at((entry, first), entry.prefix)}
        )
        for prefix, rules in {entry.prefix: {}, **by_prefix}.items():
            if names := next((names for p, r, names in groups if (p, _values(r)) == (prefix, _values(rules))), None):
                names.append(name)
            else:
                groups.append((prefix, rules, [name]))
    routes: list[ServiceRoute] = []
    for prefix, rules, (domain, *aliases) in groups:
        part = replace(route, domain=domain, aliases=tuple(aliases), derived_from=entry.key if routes else None)
        if prefix != entry.prefix:
            share = {path: app for path, app in route.share.items() if path_prefix(path).startswith(prefix)}
            part = replace(part, path=table.by_prefix[prefix][0].route.path, share=share, redirect=False, tls=None)
        own = {"allow_from": ()} if {*route.allow_from} == {*EVERYONE} else {}
        inherited = {kind: source.url for kind, source in rules.items() if source is not entry}
        routes.append(replace(part, **{**own, **_values(rules)}, inherited=inherited))
    return routes


def _with_routes(service: Service, resolved: Mapping[tuple[str, KeyPath], Iterable[ServiceRoute]]) -> Service:
    """Return the service with its resolved routes. The derived ones come last, so the others keep their positions."""
    parts = (route for key, _ in service.keyed_routes for route in resolved[service.name, key])
    routes = sorted(parts, key=lambda route: route.derived_from is not None)
    # Stating that a port is open to everyone must not change the revision.
    ports = tuple(replace(port, allow_from=()) if port.allow_from == EVERYONE else port for port in service.ports)
    if not routes and ports == service.ports:
        return service
    main = routes.pop(0) if service.route else None
    return replace(service, route=main, routes=tuple(routes), ports=ports)
