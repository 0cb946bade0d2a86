"""Tests for the requests to Cloudflare. The responses follow its documentation; the real API is never contacted."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler
from typing import Any

import pytest

from nexus_agents.protocol.dns import DnsProvider, DnsSettings
from nexus_agents.records.cloudflare import ApiRecord, CloudflareClient, build_batch
from nexus_agents.records.ownership import Records, desired_records
from nexus_agents.records.publisher import ProviderError
from tests.support.caddy.server import echo_instance

from .conftest import APP, ONE, TWO, V6

SETTINGS = DnsSettings(provider=DnsProvider.CLOUDFLARE, owner="prod", zones=("shop.test",), ttl=60, secret="token")


@contextmanager
def scripted_client(*responses: object) -> Iterator[tuple[CloudflareClient, list[tuple[str, Any]]]]:
    """Yield a client that gets these responses in order, and the path and body of each request."""
    requests: list[tuple[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            assert self.headers["Authorization"] == "Bearer token"
            requests.append((self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "null")))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(responses[len(requests) - 1]).encode())

        def do_POST(self) -> None:
            self.do_GET()

    with (
        echo_instance(handler=Handler) as address,
        closing(CloudflareClient(SETTINGS, {}, APP, lambda: http.client.HTTPConnection(*address))) as client,
    ):
        yield client, requests


def test_withdrawal_deletes_one_address_and_replaces_the_ownership_record() -> None:
    found = [{"id": a, "type": "A", "content": a, "ttl": 60} for a in (ONE, TWO)] + [{"id": "mail", "type": "MX"}]
    marker = {"id": "marker", "type": "TXT", "content": '"heritage=nexus-ops,owner=prod,epoch=1"'}
    results = ([{"id": "z"}], found, [marker], {})
    with scripted_client(*({"success": True, "errors": [], "result": r} for r in results)) as (client, requests):
        current = client.read()
        client.replace(current, desired_records((TWO,), SETTINGS, 2))
    assert current == desired_records((ONE, TWO), SETTINGS, 1)
    new_marker = {"name": f"_nexus.{APP}", "type": "TXT", "content": '"heritage=nexus-ops,owner=prod,epoch=2"', "ttl": 60}
    batch = {"deletes": [{"id": ONE}, {"id": "marker"}], "patches": [], "posts": [new_marker]}
    assert requests[-1] == ("/client/v4/zones/z/dns_records/batch", batch)


def test_only_address_is_changed_in_place_and_stays_proxied() -> None:
    batch = build_batch(APP, [ApiRecord(id="a", type="A", content=ONE, proxied=True)], Records(addresses=(TWO, V6)), 60)
    common = {"name": APP, "ttl": 1, "proxied": True}
    assert batch == {
        "deletes": [],
        "patches": [{"id": "a", "type": "A", "content": TWO, **common}],
        "posts": [{"type": "AAAA", "content": V6, **common}],
    }


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        ({"success": False, "errors": [{"code": 9109, "message": "Invalid access token"}]}, "Invalid access token"),
        ({"success": True, "result": []}, "shop.test"),
        ({"success": True, "errors": None, "result": []}, "shop.test"),
        ({"success": True, "result": None}, "unexpected"),
        ("Bad gateway", "unexpected"),
    ],
)
def test_errors_are_reported(response: object, cause: str) -> None:
    with scripted_client(response) as (client, _), pytest.raises(ProviderError, match=cause):
        client.read()
