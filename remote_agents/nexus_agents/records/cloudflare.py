"""Change records through Cloudflare's API. Written from its documentation, and not tested against the real service.

The API has no conditional writes, but a batch is one transaction. Each batch deletes the ownership record by ID and
creates a new one, so a batch that is based on an outdated read should fail on the missing ID.

The API allows 1,200 calls in 5 minutes for all of a user's tokens, so the domains of a zone share one listing.
"""

from __future__ import annotations

import http.client
import itertools
import json
import ssl
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, TypeVar
from urllib.parse import urlencode

from ..common.runtime import Lock, now
from ..protocol.codec import ProtocolError, decode, from_data
from ..protocol.dns import DnsSettings, ownership_name, zone_of
from .ownership import Records, record_type
from .publisher import ProviderError

T = TypeVar("T")

TIMEOUT = 6.0  # seconds for each step of a request
PAGE_SIZE = 500  # records
LISTING_LIFETIME = 5.0  # seconds; long enough for one round of updates
_FAILURE_LIFETIME = 0.5  # seconds; less than the publisher's first retry delay
_ZONE_ID_LIFETIME = 300.0  # seconds until a zone that has moved to another account is noticed
_DEFAULT_BLOCK = 300  # seconds for which Cloudflare blocks a user who has exceeded the limit
_AUTOMATIC_TTL = 1  # the only TTL of a proxied record


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiRecord:
    """A DNS record, as the API lists it."""

    id: str
    name: str = ""
    type: str
    content: str = ""
    ttl: int = _AUTOMATIC_TTL
    proxied: bool = False


@dataclass(frozen=True, slots=True)
class _Zone:
    id: str
    status: str = ""  # initializing, pending, active or moved


@dataclass(frozen=True, slots=True)
class _BatchResult:
    patches: tuple[ApiRecord, ...] | None = None
    posts: tuple[ApiRecord, ...] | None = None


@dataclass(frozen=True, slots=True)
class _PageInfo:
    total_pages: int = 1
    total_count: int = 0


@dataclass(frozen=True, slots=True)
class _ApiError:
    message: str


@dataclass(frozen=True, slots=True)
class _Envelope:
    success: bool
    errors: tuple[_ApiError, ...] | None = None
    result: Any = None
    result_info: _PageInfo | None = None


def build_batch(domain: str, existing: Sequence[ApiRecord], desired: Records, ttl: int) -> dict[str, list[dict[str, Any]]]:
    """Return the batch that turns the `existing` address and ownership records into the `desired` ones.

    A batch does not propagate atomically, so address records are reused, and the domain always has one. New records are
    proxied if an existing one is.
    """
    proxied = any(record.proxied for record in existing)
    options = {"ttl": _AUTOMATIC_TTL if proxied else ttl, "proxied": proxied}
    unused = [record for record in existing if record.content not in desired.addresses]
    patches: list[dict[str, Any]] = []
    posts: list[dict[str, Any]] = []
    for address in desired.addresses:
        body = {"name": domain, "type": record_type(address), "content": address, **options}
        if same := next((record for record in existing if record.content == address), None):
            if not same.proxied and same.ttl != ttl:
                patches.append({"id": same.id, **body})
        elif reused := next((record for record in unused if record.type == body["type"]), None):
            unused.remove(reused)
            patches.append({"id": reused.id, **body})
        else:
            posts.append(body)
    posts += [{"name": ownership_name(domain), "type": "TXT", "content": f'"{m}"', "ttl": ttl} for m in desired.markers]
    return {"deletes": [{"id": record.id} for record in unused], "patches": patches, "posts": posts}


@cache
def _tls_context() -> ssl.SSLContext:
    """Return a shared context, because loading the CA certificates is slow."""
    return ssl.create_default_context()


def _connect() -> http.client.HTTPConnection:
    return http.client.HTTPSConnection("api.cloudflare.com", timeout=TIMEOUT, context=_tls_context())


class _RateLimit:
    """The time until which the API has asked for no requests."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._until = clock, float("-inf")

    def check(self) -> None:
        if self._clock() < self._until:
            raise ProviderError("Cloudflare: HTTP 429: waiting for the end of its rate limit")

    def block(self, retry_after: str) -> None:
        self._until = self._clock() + (int(retry_after) if retry_after.isdecimal() else _DEFAULT_BLOCK)


class _Connection:
    """One connection to the API, which is opened by the first request. `request` raises ProviderError."""

    def __init__(self, connection: http.client.HTTPConnection, token: str, rate_limit: _RateLimit) -> None:
        self._connection, self._token, self._rate_limit = connection, token, rate_limit

    def close(self) -> None:
        self._connection.close()

    def request(self, result_type: type[T], path: str, body: str | None = None) -> tuple[T, _PageInfo]:
        self._rate_limit.check()
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        try:
            self._connection.request("POST" if body else "GET", f"/client/v4/{path}", body, headers)
            response = self._connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise ProviderError(f"Cloudflare: {error}") from error
        except ValueError:  # its message contains the header
            raise ProviderError("Cloudflare: the token contains an invalid character") from None
        if response.status == http.client.TOO_MANY_REQUESTS:
            self._rate_limit.block(response.getheader("retry-after", ""))
            self._rate_limit.check()
        try:
            envelope = decode(_Envelope, text)
            if envelope.success:
                return from_data(result_type, envelope.result), envelope.result_info or _PageInfo()
            cause = "; ".join(error.message for error in envelope.errors or ())
        except ProtocolError:
            cause = "unexpected response"
        raise ProviderError(f"Cloudflare: HTTP {response.status}: {cause}")


class _ZoneListing:
    """A zone's records, which all its domains share for `LISTING_LIFETIME`. Thread-safe. Methods raise ProviderError."""

    def __init__(self, name: str, clock: Callable[[], float]) -> None:
        self._name, self._clock, self._lock = name, clock, Lock()
        self._path, self._path_until = "", float("-inf")
        self._records: list[ApiRecord] = []
        self._error, self._valid_until = "", float("-inf")

    def read(self, connection: _Connection, names: Collection[str]) -> list[ApiRecord]:
        """Return the records with these names. A failure is shared too, so that the domains' timeouts do not add up."""
        with self._lock:
            if self._clock() >= self._valid_until:
                try:
                    self._records, self._error = self._list(connection), ""
                except ProviderError as error:
                    self._error, self._path_until = str(error), float("-inf")  # the zone may have been deleted
                self._valid_until = self._clock() + (_FAILURE_LIFETIME if self._error else LISTING_LIFETIME)
            if self._error:
                raise ProviderError(self._error)
            return [record for record in self._records if record.name in names]

    def write(self, connection: _Connection, batch: Mapping[str, Sequence[Mapping[str, Any]]]) -> None:
        """Send a batch, and update the listing with the records that the API returns."""
        try:
            result, _ = connection.request(_BatchResult, f"{self._path}/batch", json.dumps(batch))
        except ProviderError as error:
            if error.__cause__:  # without a response, the batch may have been applied
                self._valid_until = float("-inf")
            raise
        written = [_in_punycode(record) for record in (*(result.patches or ()), *(result.posts or ()))]
        outdated = {*(entry["id"] for entry in batch["deletes"]), *(record.id for record in written)}
        with self._lock:
            self._records = [*(record for record in self._records if record.id not in outdated), *written]

    def _list(self, connection: _Connection) -> list[ApiRecord]:
        if self._clock() >= self._path_until:
            self._path, self._path_until = self._find_path(connection), self._clock() + _ZONE_ID_LIFETIME
        records: dict[str, ApiRecord] = {}
        totals = set()
        for page in itertools.count(1):
            query = urlencode({"per_page": PAGE_SIZE, "page": page})
            found, info = connection.request(tuple[ApiRecord, ...], f"{self._path}?{query}")
            records |= {record.id: record for record in found}
            totals.add(info.total_count)
            if page >= info.total_pages:
                break
        if page > 1 and totals != {len(records)}:  # a record that moved to an earlier page would seem to be absent
            raise ProviderError(f"Cloudflare: the zone {self._name} changed while it was listed")
        return [_in_punycode(record) for record in records.values()]

    def _find_path(self, connection: _Connection) -> str:
        """Return the path of the zone's records. Several accounts can have a zone, but only an active one is served."""
        found, _ = connection.request(tuple[_Zone, ...], f"zones?{urlencode({'name': self._name})}")
        if not found:
            raise ProviderError(f"Cloudflare: the token has no access to the zone {self._name}")
        zone = max(found, key=lambda zone: (zone.status == "active", zone.status == "pending"))
        return f"zones/{zone.id}/dns_records"


def _in_punycode(record: ApiRecord) -> ApiRecord:
    """Return the record with its name spelled as in routes."""
    labels = record.name.lower().split(".")
    return replace(record, name=".".join(x if x.isascii() else f"xn--{x.encode('punycode').decode()}" for x in labels))


class CloudflareClient:
    """A `DomainClient` with one connection to the API."""

    def __init__(self, connection: _Connection, zone: _ZoneListing, domain: str, ttl: int) -> None:
        self._connection, self._zone, self._domain, self._ttl = connection, zone, domain, ttl
        self._existing: list[ApiRecord] = []

    def close(self) -> None:
        self._connection.close()

    def read(self) -> Records:
        found = self._zone.read(self._connection, (self._domain, ownership_name(self._domain)))
        own = [record for record in found if record.name == self._domain]
        addresses = [record for record in own if record.type in ("A", "AAAA")]
        markers = [record for record in found if record.name != self._domain and record.type == "TXT"]
        self._existing = [*addresses, *markers]
        return Records(
            addresses=tuple(sorted(record.content for record in addresses)),
            ttls=frozenset(self._ttl if record.proxied else record.ttl for record in addresses),
            markers=tuple(sorted(record.content.strip('"') for record in markers)),
            cname=next((record.content.lower() for record in own if record.type == "CNAME"), ""),
        )

    def replace(self, current: Records, desired: Records) -> None:  # noqa: ARG002 - `_existing` has it, with the IDs
        self._zone.write(self._connection, build_batch(self._domain, self._existing, desired, self._ttl))


class Cloudflare:
    """A factory of clients that share the zones' listings and the rate limit."""

    def __init__(
        self,
        settings: DnsSettings,
        connect: Callable[[], http.client.HTTPConnection] = _connect,
        clock: Callable[[], float] = now,
    ) -> None:
        self._settings, self._connect, self._rate_limit = settings, connect, _RateLimit(clock)
        self._zones = {name: _ZoneListing(name, clock) for name in settings.zones}

    def client(self, domain: str) -> CloudflareClient:
        """Return a client for a domain in one of the configured zones."""
        connection = _Connection(self._connect(), self._settings.secret.strip(), self._rate_limit)
        zone = self._zones[zone_of(domain, self._zones) or domain]
        return CloudflareClient(connection, zone, domain, self._settings.ttl)
