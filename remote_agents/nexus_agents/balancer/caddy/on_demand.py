"""Decide which names get a certificate at their first visit, for routes with `tls.ask`.

Caddy asks one URL about every such name. That is a server of its own on the loopback interface, which passes the question
to the service whose route would serve the name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ..routes import CATCH_ALL, Route, is_wildcard
from ..upstreams import upstream_group
from .delivery import reverse_proxy
from .proxy import Json, https_redirect, text_response
from .sources import DeliverySettings

ASK_PORT = 8304  # services cannot use it, and the cluster's DNS server has it only on the mesh address
# For each instance. A flood of unknown names then waits in Caddy, instead of occupying the service's workers.
MAX_CONCURRENT_QUESTIONS = 2
_TIMEOUT = 5.0  # seconds; Caddy waits 10 for the answer
_NAME = "{http.request.uri.query.domain}"
_DNS_NAME = r"(?i)^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.)+[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"  # excludes IP addresses
_ALLOW, _DENY = text_response(200, ""), text_response(403, "")


def asking_routes(routes: Iterable[Route]) -> dict[str, Route]:
    """Return the route whose service decides about the names of each wildcard, and of `*`."""
    return {name: route for route in routes if route.ask for name in route.domains if is_wildcard(name)}


def redirect_routes(asked: Mapping[str, Route]) -> list[Json]:
    """Return the HTTP server's route that sends the names of `*` to HTTPS. Requests for an IP address stay on HTTP."""
    is_named = {"vars_regexp": {"{http.request.host}": {"pattern": _DNS_NAME}}}
    return [{"match": [is_named], "handle": https_redirect(), "terminal": True}] if CATCH_ALL in asked else []


def permission(address: str, *, is_module: bool) -> Json:
    """Return the setting that makes Caddy ask `ask_server`. From 2.8 on, it must be a module."""
    url = f"http://{address}/"
    return {"permission": {"module": "http", "endpoint": url}} if is_module else {"ask": url}


def ask_server(address: str, domains: Sequence[str], asked: Mapping[str, Route], settings: DeliverySettings) -> Json:
    """Return the server that answers Caddy's questions. `domains` are those of all routes, except `*`.

    As for requests, an exact name precedes a wildcard, which precedes `*`. No service is asked about another one's name.
    """
    routes: list[Json] = [
        {"handle": [{"handler": "headers", "request": {"set": {"Host": [_NAME]}}}]},
        {"match": [{"vars_regexp": {_NAME: {"pattern": ":"}}}], "handle": [_DENY]},  # `host` would ignore a port
        # An operator has listed these. Caddy asks about those that its internal CA signs.
        *(
            [{"match": [{"host": exact}], "handle": [_ALLOW]}]
            if (exact := [d for d in domains if not is_wildcard(d)])
            else []
        ),
        {"match": [{"not": [{"vars_regexp": {_NAME: {"pattern": _DNS_NAME}}}]}], "handle": [_DENY]},
        *({"match": [{"host": [d]}], "handle": [_ask(asked.get(d), settings)]} for d in domains if is_wildcard(d)),
        {"handle": [_ask(asked.get(CATCH_ALL), settings)]},
    ]
    errors = {"routes": [{"handle": [_DENY]}]}
    return {"listen": [address], "automatic_https": {"disable": True}, "routes": routes, "errors": errors}


def _ask(route: Route | None, settings: DeliverySettings) -> Json:
    """Return a handler that allows the name only if the route's service answers with status 200."""
    if route is None or not settings.ports.get(group := upstream_group(route.service, route.port, route.scheme)):
        return _DENY
    proxy = reverse_proxy(replace(route, sticky=False, timeout=_TIMEOUT), group, settings)
    # Frameworks reject a Host that they do not know, and redirect a request that did not use HTTPS.
    own = [name for name in route.domains if not is_wildcard(name)][:1]
    return {
        **proxy,
        "rewrite": {"method": "GET", "uri": f"{route.ask}?domain={_NAME}"},
        "headers": {
            "request": {"set": {"Host": own or [_NAME], "X-Forwarded-Host": own or [_NAME], "X-Forwarded-Proto": ["https"]}}
        },
        "load_balancing": {**proxy["load_balancing"], "retries": 2},
        "transport": {**proxy["transport"], "max_conns_per_host": MAX_CONCURRENT_QUESTIONS},
        "handle_response": [
            {"match": {"status_code": [200]}, "routes": [{"handle": [_ALLOW]}]},
            {"routes": [{"handle": [_DENY]}]},
        ],
    }
