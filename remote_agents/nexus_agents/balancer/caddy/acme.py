"""Caddy routes that forward ACME challenges between load balancers.

The load balancers share no storage, so each obtains its own certificates. The CA requests
`/.well-known/acme-challenge/TOKEN` from the domain's address, which may belong to a different load balancer than the one
that ordered the certificate. Caddy answers its own challenges before any route (`HandleHTTPChallenge`, 2.6.2 to 2.11).
These routes forward all other challenges to the peers. A forwarded request is marked with a header and is never
forwarded again, which prevents loops.
"""

from __future__ import annotations

from collections.abc import Sequence

from .proxy import Json, hide_server_header, subroute, text_response

FORWARDED_HEADER = "X-Nexus-Challenge"
_CHALLENGE_PATH = "/.well-known/acme-challenge/*"
_RESPONSE_TIMEOUT = "2s"  # a CA waits for about 10 s
# The TLS-ALPN challenge is a TLS handshake, which cannot be forwarded.
HTTP_CHALLENGE_ONLY = {"challenges": {"tls-alpn": {"disabled": True}}}


def challenge_routes(peers: Sequence[str], dial_timeout: float) -> list[Json]:
    """Return the routes that must come first in the HTTP server. `peers` has the other load balancers' ADDRESS:PORT."""
    if not peers:
        return []
    already_forwarded = {
        "match": [{"path": [_CHALLENGE_PATH], "header": {FORWARDED_HEADER: ["*"]}}],
        "handle": _not_found(),
        "terminal": True,
    }
    return [
        already_forwarded,
        {
            "match": [{"path": [_CHALLENGE_PATH]}],
            "handle": [hide_server_header(), *_forward_to_peers(peers, dial_timeout)],
            "terminal": True,
        },
    ]


def _forward_to_peers(peers: Sequence[str], dial_timeout: float) -> list[Json]:
    """Return handlers that try each peer in order, until one responds and knows the challenge."""
    if not peers:
        return _not_found()
    unknown = {"match": {"status_code": [3, 4, 5]}, "routes": [{"handle": [{"handler": "error", "status_code": 404}]}]}
    timeouts = {"dial_timeout": f"{dial_timeout:g}s", "response_header_timeout": _RESPONSE_TIMEOUT}
    proxy = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": peers[0]}],
        "handle_response": [unknown],
        "headers": {"request": {"set": {FORWARDED_HEADER: ["1"]}}},
        "transport": {**timeouts, "protocol": "http", "keep_alive": {"enabled": False}},
    }
    errors = {"routes": [{"handle": _forward_to_peers(peers[1:], dial_timeout)}]}
    return [{**subroute([{"handle": [proxy]}]), "errors": errors}]


def _not_found() -> list[Json]:
    return [hide_server_header(), text_response(404, "ACME challenge not found.\n")]
