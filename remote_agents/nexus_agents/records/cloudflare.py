"""Change records through Cloudflare's API. Written from its documentation, and not tested against the real service.

The API has no conditional writes, but a batch is one transaction. Each batch deletes the ownership record by ID and
creates a new one, so a batch that is based on an outdated read should fail on the missing ID.
"""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeVar
from urllib.parse import urlencode

from ..protocol.codec import ProtocolError, decode, from_data
from ..protocol.dns import DnsSettings, ownership_name, zone_of
from .ownership import Records, record_type
from .publisher import ProviderError

T = TypeVar("T")

TIMEOUT = 6.0  # seconds for each step of a request
_AUTOMATIC_TTL = 1  # the only TTL of a proxied record


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiRecord:
    """A DNS record, as the API lists it."""

    id: str
    type: str
    content: str = ""
    ttl: int = _AUTOMATIC_TTL
    proxied: bool = False


@dataclass(frozen=True, slots=True)
class _Zone:
    id: str


@dataclass(frozen=True, slots=True)
class _ApiError:
    message: str


@dataclass(frozen=True, slots=True)
class _Envelope:
    success: bool
    errors: tuple[_ApiError, ...] | None = None
    result: Any = None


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


class CloudflareClient:
    """A `DomainClient` with one connection to the API."""

    def __init__(
        self,
        settings: DnsSettings,
        zone_ids: dict[str, str],
        domain: str,
        connect: Callable[[], http.client.HTTPConnection] = _connect,
    ) -> None:
        """`zone_ids` is a cache that all clients share."""
        self._settings, self._zone_ids, self._domain = settings, zone_ids, domain
        self._connection = connect()
        self._existing: list[ApiRecord] = []

    def close(self) -> None:
        self._connection.close()

    def read(self) -> Records:
        found = self._list(self._domain)
        addresses = [record for record in found if record.type in ("A", "AAAA")]
        markers = [record for record in self._list(ownership_name(self._domain)) if record.type == "TXT"]
        self._existing = [*addresses, *markers]
        return Records(
            addresses=tuple(sorted(record.content for record in addresses)),
            ttls=frozenset(self._settings.ttl if record.proxied else record.ttl for record in addresses),
            markers=tuple(sorted(record.content.strip('"') for record in markers)),
            cname=next((record.content.lower() for record in found if record.type == "CNAME"), ""),
        )

    def replace(self, current: Records, desired: Records) -> None:  # noqa: ARG002 - `_existing` has it, with the IDs
        batch = build_batch(self._domain, self._existing, desired, self._settings.ttl)
        self._request(object, f"{self._records_path()}/batch", json.dumps(batch))

    def _list(self, name: str) -> tuple[ApiRecord, ...]:
        return self._request(tuple[ApiRecord, ...], f"{self._records_path()}?{urlencode({'name': name, 'per_page': 500})}")

    def _records_path(self) -> str:
        zone = zone_of(self._domain, self._settings.zones) or self._domain
        if zone not in self._zone_ids:
            if not (found := self._request(tuple[_Zone, ...], f"zones?{urlencode({'name': zone})}")):
                raise ProviderError(f"Cloudflare: the token has no access to the zone {zone}")
            self._zone_ids[zone] = found[0].id
        return f"zones/{self._zone_ids[zone]}/dns_records"

    def _request(self, result_type: type[T], path: str, body: str | None = None) -> T:
        headers = {"Authorization": f"Bearer {self._settings.secret.strip()}", "Content-Type": "application/json"}
        try:
            self._connection.request("POST" if body else "GET", f"/client/v4/{path}", body, headers)
            response = self._connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise ProviderError(f"Cloudflare: {error}") from error
        except ValueError:  # its message contains the header
            raise ProviderError("Cloudflare: the token contains an invalid character") from None
        try:
            envelope = decode(_Envelope, text)
            if envelope.success:
                return from_data(result_type, envelope.result)
            cause = "; ".join(error.message for error in envelope.errors or ())
        except ProtocolError:
            cause = "unexpected response"
        raise ProviderError(f"Cloudflare: HTTP {response.status}: {cause}")
