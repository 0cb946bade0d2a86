"""Tests for the requests to Cloudflare. The responses follow its documentation; the real API is never contacted."""

from __future__ import annotations

import http.client
import json
import threading
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from nexus_agents.protocol.dns import RESYNC_INTERVAL, DnsProvider, DnsSettings, RecordState
from nexus_agents.records.cloudflare import PAGE_SIZE, ApiRecord, Cloudflare, CloudflareClient, build_batch
from nexus_agents.records.ownership import Records, desired_records
from nexus_agents.records.publisher import ProviderError, Targets, ZonePublisher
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
        closing(Cloudflare(SETTINGS, lambda: http.client.HTTPConnection(*address)).client(APP)) as client,
    ):
        yield client, requests


def test_withdrawal_deletes_one_address_and_replaces_the_ownership_record() -> None:
    found = [{"id": a, "name": APP, "type": "A", "content": a, "ttl": 60} for a in (ONE, TWO)]
    found += [{"id": "mail", "name": APP, "type": "MX"}, {"id": "spf", "name": APP, "type": "TXT"}]
    marker = {"id": "marker", "name": f"_nexus.{APP}", "type": "TXT", "content": '"heritage=nexus-ops,owner=prod,epoch=1"'}
    results = ([{"id": "z"}], [*found, marker], {})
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


class Api:
    """Cloudflare's zones, pages of records, batches and rate limit, with a publisher on a manual clock."""

    def __init__(self) -> None:
        self.statuses = {"z": "active"}
        self.records: dict[str, dict[str, dict[str, Any]]] = {"z": {}}  # by zone and ID
        self.calls: list[str] = []
        self.limit_headers: dict[str, str] | None = None  # while the account is blocked
        self.deletes_between_pages = False
        self.now = 0.0
        self.publisher: ZonePublisher

    def add(self, zone: str, **record: Any) -> dict[str, Any]:
        record.setdefault("id", uuid.uuid4().hex)
        self.records[zone][record["id"]] = record
        return record

    def respond(self, url: str, body: Any) -> dict[str, Any]:
        path, query = urlsplit(url).path.split("/")[3:], dict(parse_qsl(urlsplit(url).query))
        if path == ["zones"]:
            return {"result": [{"id": zone, "status": status} for zone, status in self.statuses.items()]}
        records = self.records[path[1]]
        if body:
            deleted = [records.pop(entry["id"]) for entry in body["deletes"]]
            written = {kind: [self.add(path[1], **entry) for entry in body[kind]] for kind in ("patches", "posts")}
            return {"result": {"deletes": deleted, **written}}
        page, size = int(query.get("page", 1)), int(query["per_page"])
        if self.deletes_between_pages and page > 1:
            del records[next(iter(records))]
        found = [record for record in records.values() if query.get("name") in (None, record["name"])]
        info = {"total_count": len(found), "total_pages": -(-len(found) // size)}
        return {"result": found[(page - 1) * size : page * size], "result_info": info}

    def publish(self, domains: list[str], *addresses: str, after: float = 0) -> set[RecordState]:
        """Return the states of the domains that were due."""
        self.now += after
        self.calls.clear()
        outcomes = self.publisher.publish(Targets(records=dict.fromkeys(domains, addresses)))
        return {outcome.state for outcome in outcomes.values()}


@pytest.fixture
def api() -> Iterator[Api]:
    api, lock = Api(), threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "null")
            with lock:
                api.calls.append(self.command)
                is_blocked = api.limit_headers is not None
                reply = {"success": False} if is_blocked else {"success": True, **api.respond(self.path, body)}
            self.send_response(429 if is_blocked else 200)
            for name, value in (api.limit_headers or {}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

        def do_POST(self) -> None:
            self.do_GET()

    with echo_instance(handler=Handler) as address:
        connect = Cloudflare(SETTINGS, lambda: http.client.HTTPConnection(*address), lambda: api.now).client
        api.publisher = ZonePublisher(SETTINGS, connect, epoch=1, is_primary=lambda: True, clock=lambda: api.now)
        yield api


def test_domains_share_one_listing_and_each_change_is_one_call(api: Api) -> None:
    domains = ["*.shop.test", *(f"d{n}.shop.test" for n in range(99))]
    assert (api.publish(domains, ONE, TWO), len(api.calls)) == ({RecordState.SYNCED}, 102)
    assert (api.publish(domains, ONE, TWO, after=RESYNC_INTERVAL), api.calls) == ({RecordState.SYNCED}, ["GET"])
    assert (api.publish(domains, TWO, after=10), len(api.calls)) == ({RecordState.SYNCED}, 101)
    assert [record["content"] for record in api.records["z"].values() if record["type"] == "A"] == [TWO] * 100


@pytest.mark.parametrize(("domain", "listed"), [(APP, APP), ("xn--bcher-kva.shop.test", "bücher.shop.test")])
def test_foreign_record_on_a_later_page_is_left_alone(api: Api, domain: str, listed: str) -> None:
    for n in range(PAGE_SIZE):
        api.add("z", name=f"d{n}.shop.test", type="A", content=ONE)
    api.add("z", name=listed, type="A", content=ONE)
    assert api.publish([domain], TWO) == {RecordState.NOT_ADOPTED}
    api.deletes_between_pages = True  # the record moves to the page that was already read
    assert (api.publish([domain], TWO, after=RESYNC_INTERVAL), api.calls) == ({RecordState.FAILED}, ["GET", "GET"])


@pytest.mark.parametrize(("headers", "seconds"), [({"Retry-After": "120"}, 120), ({}, 300)])
def test_no_call_is_made_until_the_rate_limit_ends(api: Api, headers: dict[str, str], seconds: int) -> None:
    domains, api.limit_headers = [APP, "other.shop.test"], headers
    assert (api.publish(domains, ONE), api.calls) == ({RecordState.FAILED}, ["GET"])
    api.limit_headers = None
    for _ in range(seconds - 1):
        api.publish(domains, ONE, after=1)
        assert api.calls == []
    assert api.publish(domains, ONE, after=30) == {RecordState.SYNCED}


def test_active_zone_is_used_also_after_it_has_moved(api: Api) -> None:
    api.statuses, api.records = {"old": "moved", "new": "pending", "z": "active"}, {"old": {}, "new": {}, "z": {}}
    api.publish([APP], ONE)
    assert [zone for zone, records in api.records.items() if records] == ["z"]
    api.statuses |= {"new": "active", "z": "moved"}
    api.publish([APP], ONE, after=300)
    assert [zone for zone, records in api.records.items() if records] == ["new", "z"]
