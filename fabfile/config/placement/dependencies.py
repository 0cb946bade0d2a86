"""Find the services that each service needs while it runs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.network import DNS_DOMAIN
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.shared_paths import governing_routes
from nexus_agents.protocol.spec import ServiceSpec

_NAME = r"[A-Za-z0-9][\w.-]*"
# The host of a URL, `NAME:PORT`, and `host=NAME` in a connection string. A URL's user is often named like a service.
_ADDRESS = re.compile(rf"://(?:[^/\s]*@)?({_NAME})|(?<![\w./-])({_NAME}):[0-9]+\b(?!@)|\b(?i:host|server)=({_NAME})")
_HOST_VARIABLE = re.compile(r".*(HOSTS?|HOST_?NAME|SERVERS?|ADDR|ADDRESS)", re.IGNORECASE)


def find_dependencies(specs: Mapping[str, ServiceSpec], routes: Sequence[Route] = ()) -> dict[str, set[str]]:
    """Return the direct dependencies of each service, by qualified name.

    They are its `depends_on` and `database`, its routes' `forward_auth`, and the services whose address is in its variables
    or arguments. An address in its code, in a file or in a secret is not found.
    """
    servers = {name: spec for name, spec in specs.items() if not (spec.is_job or spec.is_member)}
    local_names = {
        (spec.app, alias): name
        for name, spec in servers.items()
        for alias in filter(None, (short_name(spec.app, name), spec.hostname, *spec.aliases))
    }
    full_names = {f"{alias}.{app}.{DNS_DOMAIN}": name for (app, alias), name in local_names.items()}
    found = {name: set(spec.depends_on) for name, spec in specs.items()}
    for name, spec in specs.items():
        for host in _named_hosts(spec):
            alias = host.removesuffix(f".{DNS_DOMAIN}").removesuffix(".service.consul")
            found[name].add(full_names.get(host) or local_names.get((spec.app, alias), ""))
    for route in routes:
        if route.service in found:
            found[route.service].update(r.forward_auth.service for r in governing_routes(route, routes) if r.forward_auth)
    return {name: (others & servers.keys()) - {specs[name].entry_name} for name, others in found.items()}


def _named_hosts(spec: ServiceSpec) -> Iterator[str]:
    variables = {**spec.env, **{name: "".join(parts[::2]) for name, parts in spec.secret_env.items()}}
    for name, value in (*variables.items(), *pairwise(spec.command or ())):
        if _HOST_VARIABLE.fullmatch(name):
            yield from value.replace(",", " ").split()
    for text in (*variables.values(), *(spec.command or ())):
        yield from map("".join, _ADDRESS.findall(text))
