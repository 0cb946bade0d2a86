"""Caddy's `reverse_proxy` handlers, which send a request to the instance with the fewest open requests.

Caddy finds the instances in DNS (see `upstream_dns`). While it cannot connect to one, it keeps trying until the route's
timeout. Only a failed connection attempt proves that a request was not delivered, so most requests get a new connection
and are never sent twice. A GET, HEAD or OPTIONS without a body first gets two more attempts, one on a kept connection.

With `near`, a request first goes to the preferred instances, and a GET's further attempts go to all. Caddy cannot pass a
body to a second handler, so other requests reach the rest once DNS has replaced a preferred instance that fails its check.

There are no passive health checks, because a client could eject every instance with a URL that drops the connection.
"""

from __future__ import annotations

import hashlib

from ...protocol.routes import Scheme
from ..routes import HEALTH_PATH, Route, is_wildcard
from ..upstream_dns import SELF_NAME, upstream_name
from ..upstreams import preferred_group, upstream_group
from .barrier import read_options, write_routes
from .proxy import CLOSE_CONNECTION, RETRY_AFTER, Json, hide_server_header, subroute, text_response
from .sources import DeliverySettings, dns_source, down_matcher, duration

IDLE_TIMEOUT = 0.4  # seconds; a worker regards a connection that stays open for longer than 0.5 s as an open request
MAX_IDLE_CONNECTIONS = 128  # per instance; with fewer than its concurrent requests, many GETs need a new connection
# Seconds between a held request's attempts. Each is a dial, or an uncached lookup that blocks those of all other services.
RETRY_INTERVAL = 0.5
# Seconds to connect for a request that gets no second attempt. A busy host can need longer than the usual limit.
LAST_DIAL_TIMEOUT = 8.0

_REPEATABLE: Json = {
    "method": ["GET", "HEAD", "OPTIONS"],
    "header": {"Transfer-Encoding": None, "Upgrade": None},
    "vars": {"{http.request.header.Content-Length}": ["", "0"]},
}
# An HTTP/2 request can have a body that no header declares. On a kept connection, an instance that does not read the body
# would parse it as the next request. The variable is never set; Caddy would ignore an empty string.
_DISCARD_BODY: Json = {"handler": "request_body", "set": "{http.vars.empty}"}
# To reuse an HTTP/1 connection, Go discards the request's body when the response starts. If the proxy is still reading it,
# that aborts the response. Bodies under 1 MB are therefore read first. Others may be streams, so their connection is closed.
_SMALL_BODY: Json = {
    "header_regexp": {"Content-Length": {"pattern": "^[1-9][0-9]{0,5}$"}},
    "header": {"Incremental": None},  # RFC 10036; from 2.11.7 on, a proxy that buffers answers such a request with 501
}
_WITHOUT_BODY: list[Json] = [
    {"header": {"Upgrade": ["*"]}},
    {"header": {"Content-Length": ["0"]}},
    {**_REPEATABLE, "method": [*_REPEATABLE["method"], "DELETE"]},
]
_STAYS_OPEN: list[Json] = [{"protocol": "http/2+"}, *_WITHOUT_BODY]
_CLOSE_AFTER_STREAM: Json = {"match": [{"not": _STAYS_OPEN}], "handle": [CLOSE_CONNECTION]}
_RESOLVED_HEADER = "X-Nexus-Resolved"
_TIMED_OUT: Json = {"vars": {"{http.error.status_code}": ["504"]}}


def delivery_handlers(route: Route, settings: DeliverySettings) -> list[Json]:
    """Return the last handlers of a service's route. They respond with 503 at once if the service is down."""
    group = upstream_group(route.service, route.port, route.scheme)
    text = f"Service {route.service} has no healthy instances. Try again in a few seconds.\n"
    unavailable = text_response(503, text, RETRY_AFTER)
    if not settings.ports.get(group):
        return [unavailable]
    any_instance = reverse_proxy(route, group, settings)
    proxy = first = reverse_proxy(route, group, settings, is_preferred=True) if route.near else any_instance
    # Connections to a wildcard's instances differ in their TLS server name.
    if can_keep := settings.is_current and not (route.scheme is Scheme.HTTPS and is_wildcard(route.domain)):
        keep_alive = {"idle_timeout": duration(IDLE_TIMEOUT), "max_idle_conns_per_host": MAX_IDLE_CONNECTIONS}
        first = {**proxy, "transport": {**proxy["transport"], "keep_alive": keep_alive}}
    for_reads = read_options(route, settings)
    # A dying instance can fail two attempts: one that it was handling, and one that waits in its listener's queue.
    attempts = [
        attempt(first | for_reads),
        attempt(any_instance | for_reads),
        *([until_connected(any_instance | for_reads, route.timeout)] if route.near else []),
    ]
    repeat = {"match": [_REPEATABLE], "handle": [*([_DISCARD_BODY] if can_keep else []), *attempts]}

    def deliver(options: Json) -> list[Json]:
        last = {**until_connected(proxy, route.timeout), **options}
        if settings.is_current:
            buffered = {"match": [_SMALL_BODY], "handle": [{**last, "request_buffers": 1_000_000}]}
            return [buffered, _CLOSE_AFTER_STREAM, {"handle": [last]}]
        # An older Caddy loses the body when a connection attempt fails, so giving up early would only fail the request.
        dial_timeout = max(settings.dial_timeout, min(LAST_DIAL_TIMEOUT, route.timeout))
        patient = {**last, "transport": {**last["transport"], "dial_timeout": duration(dial_timeout)}}
        return [_CLOSE_AFTER_STREAM, {"match": [{"not": _WITHOUT_BODY}], "handle": [patient]}, {"handle": [last]}]

    writes = write_routes(route, settings, deliver)
    return [subroute([if_down(group, unavailable, settings), repeat, *writes, *deliver(for_reads)])]


def if_down(group: str, handler: Json, settings: DeliverySettings) -> Json:
    """Return a route that runs `handler` if no instance of the group is expected soon, so that waiting is pointless."""
    return {"match": [down_matcher(group, settings)], "handle": [handler]}


def attempt(proxy: Json, *final_errors: Json) -> Json:
    """Return a handler that continues with the next one if `proxy` fails, except after a timeout or `final_errors`."""
    fail = {"handler": "error", "status_code": "{http.error.status_code}"}
    errors = {"routes": [{"match": [_TIMED_OUT, *final_errors], "handle": [fail]}]}
    return {**subroute([{"handle": [proxy]}]), "errors": errors}


def until_connected(proxy: Json, seconds: float) -> Json:
    """Return `proxy`, changed so that it retries while there is no instance or none accepts the connection."""
    # Without `retry_match`, Caddy would also repeat a GET that crashes its instance until the time is up.
    never = [{"expression": "false"}]
    retries = {"try_duration": duration(seconds), "try_interval": duration(RETRY_INTERVAL), "retry_match": never}
    return {**proxy, "load_balancing": {**proxy["load_balancing"], **retries}}


def reverse_proxy(route: Route, group: str, settings: DeliverySettings, *, is_preferred: bool = False) -> Json:
    """Return a handler that tries one instance of the group once, on a new connection. The group must have ports."""
    records = preferred_group(group) if is_preferred else group
    sources = [dns_source(upstream_name(records, port), port, settings) for port in settings.ports[group]]
    policy: Json = {"policy": "least_conn"}
    if route.sticky:
        name = "nexus_" + hashlib.sha256(group.encode()).hexdigest()[:8]
        policy = {"policy": "cookie", "name": name, **({"fallback": policy} if settings.is_current else {})}
    transport: Json = {
        "protocol": "http",
        "versions": ["h2c", "2"] if route.scheme is Scheme.H2C else ["1.1"],
        "dial_timeout": duration(settings.dial_timeout),
        "response_header_timeout": duration(route.timeout),
        "keep_alive": {"enabled": False},
        "compression": False,  # or Caddy requests gzip and decompresses it for clients that do not accept it
    }
    headers = dict(settings.request_headers)
    if route.scheme is Scheme.HTTPS:
        # No CA signs an instance's address, which Caddy 2.11 would also send as the Host header.
        name = "{http.request.host}" if is_wildcard(route.domain) else route.domain
        transport["tls"] = {"insecure_skip_verify": True, "server_name": name, "handshake_timeout": duration(route.timeout)}
        headers["Host"] = ["{http.request.hostport}"]
    return {
        "handler": "reverse_proxy",
        "dynamic_upstreams": sources[0] if len(sources) == 1 else {"source": "multi", "sources": sources},
        "load_balancing": {"selection_policy": policy},
        "transport": transport,
        **({"headers": {"request": {"set": headers}}} if headers else {}),
        **settings.proxy_options,
    }


def health_route(http_port: int, settings: DeliverySettings) -> Json:
    """Return the route of `HEALTH_PATH`. Caddy proxies it to itself through DNS, so it fails if nexus-upstreams does."""
    proxy = {
        "handler": "reverse_proxy",
        "dynamic_upstreams": dns_source(SELF_NAME, http_port, settings),
        "rewrite": {"method": "GET", "uri": f"{HEALTH_PATH}?"},
        "headers": {"request": {"set": {_RESOLVED_HEADER: ["1"]}}, "response": {"delete": ["Via"]}},
        "transport": {"protocol": "http", "keep_alive": {"enabled": False}},
    }
    resolved = {"match": [{"header": {_RESOLVED_HEADER: ["*"]}}], "handle": [text_response(200, "ok")]}
    errors = {"routes": [{"handle": [text_response(503, "nexus-upstreams does not answer.\n", RETRY_AFTER)]}]}
    check = {**subroute([resolved, {"handle": [proxy]}]), "errors": errors}
    return {"match": [{"path": [HEALTH_PATH]}], "handle": [hide_server_header(), check], "terminal": True}
