"""Caddy handlers that deliver a request to an instance: selection, keep-alive, retries and holding.

A request goes through these steps until an instance responds:

1. A random instance, or that of its sticky session. Only a repeatable request uses a kept connection.
2. The next two instances, if the request was not delivered, or if it is repeatable and its instance is gone.
3. Any instance that accepts a connection before the route's timeout, if step 2 did not deliver it.

The instances come from `upstream_files`, so the handlers do not depend on them.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass

from ...protocol.routes import Scheme
from ..routes import Route, is_wildcard
from ..upstream_files import ID_PATTERN, SLOTS, instance_id
from ..upstreams import GAP, upstream_group
from .proxy import RETRY_AFTER, Json, text_response

IDLE_TIMEOUT = 0.4  # seconds; a worker regards a connection that stays open for longer than 0.5 s as an open request
LANES = 64  # concurrent requests per upstream group that use kept connections; see `_kept_proxy`

_ADDRESS, _PORT, _ID = "{nexus.address}", "{nexus.port}", "{nexus.id}"  # of the instance that was last looked up
_BUCKET = "{nexus.bucket}"
_EXPIRED = "{nexus.expired}"  # empty until the route's timeout; then it makes the address that it follows invalid
_SELECTED = f"[{_ADDRESS}]:{_PORT}"
_STATUS, _MESSAGE = "{http.error.status_code}", "{http.error.message}"

_REPEATABLE: Json = {
    "method": ["GET", "HEAD", "OPTIONS"],
    "header": {"Transfer-Encoding": None, "Upgrade": None},
    "vars": {"{http.request.header.Content-Length}": ["", "0"]},
}
# An HTTP/2 request can have a body that no header declares. On a kept connection, an instance that does not read the body
# would parse it as the next request.
_DISCARD_BODY: Json = {"handler": "request_body", "set": "{nexus.nothing}"}
# Go closes an HTTP/1 request's body when the response starts. If the proxy has not seen its end by then, it aborts the
# response. Evaluating this placeholder moves the body into memory first, so it is limited to bodies under 10 kB.
_BUFFER_SMALL_BODY: Json = {
    "match": [{"vars_regexp": {"{http.request.header.Content-Length}": {"pattern": "^[1-9][0-9]{0,3}$"}}}],
    "handle": [{"handler": "subroute", "routes": [{"match": [{"vars": {"{http.request.body}": [""]}}]}]}],
}
# Caddy exposes the cause of a failure only as text. test_real_retries.py checks these patterns against each release.
_UNDELIVERED: Json = {"vars_regexp": {_MESSAGE: {"pattern": "^(dial |making dial info|tls: first record)"}}}
_RESET: Json = {"vars_regexp": {_MESSAGE: {"pattern": "(reset by peer|connection abort|broken pipe)$"}}}
_LANES_BUSY: Json = {"vars": {_MESSAGE: ["no upstreams available"]}}
_TIMED_OUT: Json = {"vars": {_STATUS: ["504"]}}
_FAIL: Json = {"handler": "error", "status_code": _STATUS}
_FAIL_IF_DELIVERED: Json = {"match": [{"not": [_UNDELIVERED]}], "handle": [_FAIL]}
# A proxy that connects and then fails. It leaves the request's body unread.
_SEND_NOTHING: Json = {
    "handler": "reverse_proxy",
    "rewrite": {"method": "GET", "uri": "/.nexus-unsent"},
    "transport": {"protocol": "http", "dial_timeout": "500ms", "write_timeout": "1ns", "response_header_timeout": "1ns"},
}
_RETRY_DIALS_ONLY: Json = {"retry_match": [{"not": [{}]}]}


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliverySettings:
    """What all routes of a load balancer share."""

    directory: str  # of `upstream_files`
    is_current: bool  # Caddy 2.11.2 or later: it has `{file.*}`, can discard a body, and retains one after a failed dial
    black_hole: str  # an ADDRESS:PORT to which connections time out
    proxy_options: Json  # for each `reverse_proxy` handler
    dial_timeout: float  # seconds


def delivery_handlers(route: Route, settings: DeliverySettings) -> list[Json]:
    """Return the last handlers of a service's route. They respond with 503 if no instance accepts the request."""
    group = upstream_group(route.service, route.port)
    proxy = _proxy(route, route.scheme, settings)
    text = f"Service {route.service} has no healthy instances. Try again in a few seconds.\n"
    unavailable = text_response(503, text, RETRY_AFTER)
    # Connections to a wildcard's instances differ in their TLS server name.
    can_keep = settings.is_current and not (route.scheme is Scheme.HTTPS and is_wildcard(route.domain))
    # After `forward_auth`, the route continues with a copy of the request, which would keep the emptied body.
    can_buffer = settings.is_current and not route.forward_auth
    first = [
        *([_BUFFER_SMALL_BODY] if can_buffer else []),  # before the selection, because a client can be slow
        *_select(route, group, unavailable, settings),
        *([{"match": [_REPEATABLE], "handle": [_DISCARD_BODY, _kept_proxy(proxy, group)]}] if can_keep else []),
        {"handle": [proxy]},
    ]
    retryable = [_UNDELIVERED, _REPEATABLE] if settings.is_current else [_REPEATABLE]
    in_session = {"vars": {_ID: [_cookie(route)]}}
    recovery = [
        # An error discards the deferred header that `_select` adds for a new session.
        *([{"match": [{"not": [in_session]}], "handle": [_set_cookie(route)]}] if route.sticky else []),
        {"match": [_LANES_BUSY], "handle": [_attempt(proxy)]},
        {"match": [{"not": retryable}, {**_TIMED_OUT, "not": [_UNDELIVERED]}], "handle": [_FAIL]},
        {"match": [{"not": [_UNDELIVERED, _RESET]}], "handle": [_fail_if_listening()]},
        *([{"match": [in_session], "handle": [_set_cookie(route)]}] if route.sticky else []),
        *_retries(route, group, proxy, settings),
        {"handle": [unavailable]},
    ]
    return [*_placeholders(), _subroute(first, recovery)]


def subrequest_handlers(route: Route, group: str, options: Json, pending: Json, settings: DeliverySettings) -> list[Json]:
    """Return handlers that send a GET to another upstream group, and raise an error if it does not respond.

    Args:
        options: Settings for the `reverse_proxy` handlers, whose `handle_response` continues with the route.
        pending: A matcher that stops matching when the route continues.
    """
    proxy = {**_proxy(route, Scheme.HTTP, settings), **options}
    unavailable = {"handler": "error", "status_code": 503}
    # A subroute also catches the errors of the handlers after it, which must not run twice.
    later_error = {"match": [{"not": [pending]}], "handle": [_FAIL]}
    steps = [*_retries(route, group, proxy, settings, [later_error]), {"handle": [unavailable]}]
    select = _subroute([{"match": [{"not": _lookup(settings, group)}], "handle": [unavailable]}])
    recovery = [later_error, *({"match": [pending], "handle": [_subroute([step])]} for step in steps)]
    return [*_placeholders(), select, _attempt(proxy, recovery)]


def _placeholders() -> list[Json]:
    """Define the placeholders of `_lookup`. Caddy evaluates a map at each use."""
    return [
        _map("{http.request.uuid}", {_BUCKET: "^(..)"}),
        _map("{http.matchers.file.relative}", {_ADDRESS: "^/([^,]+)", _PORT: ",([0-9]+)", _ID: ",(i.+)"}),
    ]


def _map(source: str, patterns: dict[str, str]) -> Json:
    """Return a handler that defines each placeholder as the first group of its pattern in `source`."""
    mappings = [
        {"input_regexp": pattern, "outputs": ["$1" if other == name else None for other in patterns]}
        for name, pattern in patterns.items()
    ]
    return {"handler": "map", "source": source, "destinations": list(patterns), "mappings": mappings}


def _lookup(settings: DeliverySettings, group: str, entry: str = _BUCKET) -> list[Json]:
    """Return matchers that select the instance at `entry`. The second one covers a directory that was just replaced."""
    policy = "first_exist_fallback" if settings.is_current else "first_exist"  # the newer one does not open the file
    return [{"file": {"root": f"{settings.directory}/{group}/{entry}", "try_files": ["/*"], "try_policy": policy}}] * 2


def _select(route: Route, group: str, unavailable: Json, settings: DeliverySettings) -> list[Json]:
    at_random = {"match": [{"not": _lookup(settings, group)}], "handle": [unavailable]}
    if not route.sticky:
        return [at_random]
    session = {**_map(_cookie(route), {"{nexus.session}": f"^({ID_PATTERN})$"}), "defaults": ["none"]}
    new_session = [_subroute([at_random]), _set_cookie(route)]
    return [{"handle": [session]}, {"match": [{"not": _lookup(settings, group, "{nexus.session}")}], "handle": new_session}]


def _cookie_name(route: Route) -> str:
    return "nexus_" + hashlib.sha256(upstream_group(route.service, route.port).encode()).hexdigest()[:8]


def _cookie(route: Route) -> str:
    return f"{{http.request.cookie.{_cookie_name(route)}}}"


def _set_cookie(route: Route) -> Json:
    value = f"{_cookie_name(route)}={_ID}; Path=/; HttpOnly; SameSite=Lax"
    return {"handler": "headers", "response": {"deferred": True, "add": {"Set-Cookie": [value]}}}


def _retries(route: Route, group: str, proxy: Json, settings: DeliverySettings, errors: Sequence[Json] = ()) -> list[Json]:
    """Return the routes of steps 2 and 3. Together they deliver a request at most once, and pass on an undelivered one."""

    def attempt(dials: Sequence[str], **balancing: object) -> list[Json]:
        upstreams = [{"dial": dial + _EXPIRED} for dial in dials]
        handler = {**proxy, "upstreams": upstreams, "load_balancing": {**_RETRY_DIALS_ONLY, **balancing}}
        return [_attempt(handler, [*errors, _FAIL_IF_DELIVERED])]

    in_time = rf"^(?:{numbers_below(round(route.timeout * 1000))})()(?:\.|$)"
    deadline = {"handle": [{**_map("{http.request.duration_ms}", {_EXPIRED: in_time}), "defaults": ["expired"]}]}
    following = [*_lookup(settings, group, f"after-{_ID}"), *_lookup(settings, group)]
    try_next = {"match": following, "handle": attempt([_SELECTED], **proxy["load_balancing"])}
    if not settings.is_current:
        return [deadline, try_next, try_next, *[{"match": following, "handle": attempt([_SELECTED], try_duration="1s")}] * 4]
    slots = [f"{{file.{settings.directory}/{group}/{slot}}}" for slot in SLOTS]
    return [
        deadline,
        try_next,
        _wait_while(_lookup(settings, group, instance_id(GAP)), route.timeout),
        try_next,
        # Caddy allocates 1 MB for each read of a slot, so the attempts slow down.
        {"handle": attempt(slots, retries=8, try_interval="250ms")},
        {"handle": attempt(slots, try_duration=_duration(route.timeout), try_interval="1s")},
        # A reload cancels the timers of the old configuration. Its requests then wait in dials that time out.
        {"handle": attempt([*slots, *[settings.black_hole] * 4], retries=min(math.ceil(route.timeout) * 8 + 20, 2000))},
    ]


def _wait_while(matchers: list[Json], seconds: float) -> Json:
    """Return a route that waits while `matchers` match. Caddy has no such handler, so it retries a failing write."""
    failing = {
        **_SEND_NOTHING,
        "upstreams": [{"dial": f"udp/127.0.0.1:9{_EXPIRED}"}],  # a failed TCP dial would skip `retry_match`
        "load_balancing": {"retry_match": matchers, "try_duration": _duration(seconds), "try_interval": "250ms"},
    }
    return {"match": matchers, "handle": [_attempt(failing)]}


def numbers_below(limit: int) -> str:
    """Return a regular expression for the integers from 0 to `limit` - 1. A map cannot compare numbers."""
    digits = str(limit)
    shorter = [rf"\d{{1,{len(digits) - 1}}}"] if len(digits) > 1 else []
    lower = [rf"{digits[:i]}[0-{int(d) - 1}]\d{{{len(digits) - i - 1}}}" for i, d in enumerate(digits) if d != "0"]
    return "|".join([*shorter, *lower])


def _fail_if_listening() -> Json:
    """Return a handler that fails the request if its instance still accepts connections. It sends nothing.

    Such an instance has dropped the request itself, and Go may already have sent it a second time (see `_kept_proxy`).
    """
    probe = {
        **_SEND_NOTHING,
        "upstreams": [{"dial": _SELECTED}],
        "load_balancing": {"retries": 1, "try_interval": "50ms"},  # a dying instance may close its listener last
    }
    return _attempt(probe, [{"match": [{"not": [_UNDELIVERED]}], "handle": [{**_FAIL, "status_code": 502}]}])


def _kept_proxy(proxy: Json, group: str) -> Json:
    """Return `proxy` with keep-alive.

    When a reused connection drops, Go sends the request again on the next idle one, until its pool is empty. So each
    request takes a lane, which has a pool of one connection per instance. A lane is a zone in the address: Go keeps a pool
    for each spelling of an address, and ignores the zone when it connects.
    """
    name = hashlib.sha256(group.encode()).hexdigest()[:6]  # Caddy counts requests by `dial`, across all routes
    keep_alive = {"idle_timeout": _duration(IDLE_TIMEOUT), "max_idle_conns_per_host": 1}
    return {
        **proxy,
        "upstreams": [{"dial": f"[{_ADDRESS}%{name}{lane}]:{_PORT}", "max_requests": 1} for lane in range(LANES)],
        "transport": {**proxy["transport"], "keep_alive": keep_alive},
        "load_balancing": {"selection_policy": {"policy": "first"}},
    }


def _proxy(route: Route, scheme: Scheme, settings: DeliverySettings) -> Json:
    """Return a handler that tries the selected instance once, on a new connection, where a failed dial proves non-delivery.

    There are no passive health checks: a client could eject every instance with a URL that drops the connection.
    """
    transport: Json = {
        "protocol": "http",
        "versions": ["h2c", "2"] if scheme is Scheme.H2C else ["1.1"],
        "dial_timeout": f"{settings.dial_timeout:g}s",
        "response_header_timeout": _duration(route.timeout),
        "keep_alive": {"enabled": False},
        "compression": False,  # or Caddy requests gzip and decompresses it for clients that do not accept it
    }
    proxy = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": _SELECTED}],
        "transport": transport,
        "load_balancing": {"try_duration": "1ns"},  # without any retry setting, a failed dial closes the request's body
        **settings.proxy_options,
    }
    if scheme is Scheme.HTTPS:
        # No CA signs an instance's address, which Caddy 2.11 would also send as the Host header.
        name = "{http.request.host}" if is_wildcard(route.domain) else route.domain
        transport["tls"] = {"insecure_skip_verify": True, "server_name": name, "handshake_timeout": _duration(route.timeout)}
        proxy["headers"] = {"request": {"set": {"Host": ["{http.request.hostport}"]}}}
    return proxy


def _attempt(proxy: Json, errors: Sequence[Json] = ()) -> Json:
    """Return a handler that continues with the routes in `errors`, and then with the next handler, if `proxy` fails."""
    return _subroute([{"handle": [proxy]}], errors)


def _subroute(routes: Sequence[Json], errors: Sequence[Json] | None = None) -> Json:
    return {
        "handler": "subroute",
        "routes": list(routes),
        **({} if errors is None else {"errors": {"routes": list(errors)}}),
    }


def _duration(seconds: float) -> str:
    return f"{round(seconds * 1000)}ms"
