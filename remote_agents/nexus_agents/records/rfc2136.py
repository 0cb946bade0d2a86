"""Change records with dynamic updates (RFC 2136) over TCP. TSIG authenticates every request and response.

dnspython comes from the distribution's `python3-dnspython`, which is as old as 2.1 on Ubuntu 22.04.
"""

from __future__ import annotations

import socket

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
import dns.tsig
import dns.update

from ..protocol.dns import DnsSettings, ownership_name, zone_of
from .ownership import Records, record_type
from .publisher import ProviderError

TIMEOUT = 4.0  # seconds for each request
_ADDRESS_TYPES = ("A", "AAAA")
_CHANGED = "the records were changed concurrently"
_RCODE_CAUSES = {
    dns.rcode.NXRRSET: _CHANGED,
    dns.rcode.YXRRSET: _CHANGED,
    dns.rcode.NOTAUTH: "it does not serve the zone, or dns.rfc2136.key may not update it",
    dns.rcode.REFUSED: "it does not serve the zone, or dns.rfc2136.key may not update it",
}
_TSIG_CAUSES: dict[type[Exception], str] = {
    dns.tsig.PeerBadSignature: "BADSIG: dns.rfc2136.secret does not match the server's key",
    dns.tsig.PeerBadKey: "BADKEY: check dns.rfc2136.key, its algorithm and the server's ACL",
    dns.tsig.PeerBadTime: "BADTIME: the clocks of the server and the primary differ",
    # Some servers reject an unknown key without a signature, and dnspython then hides the response's code.
    dns.exception.FormError: "the response is unsigned or malformed: check dns.rfc2136.key and the server's ACL",
}


class Rfc2136Client:
    """A `DomainClient` with one connection to the zone's primary server. Raises ProviderError if it cannot connect."""

    def __init__(self, settings: DnsSettings, domain: str) -> None:
        self._settings = settings
        self._zone = f"{zone_of(domain, settings.zones)}."
        try:
            self._name, self._marker_name = dns.name.from_text(domain), dns.name.from_text(ownership_name(domain))
            self._key = dns.tsig.Key(settings.key_name, settings.secret, settings.key_algorithm)
            self._socket = socket.create_connection((settings.server, settings.port), TIMEOUT)
        except (OSError, ValueError, dns.exception.DNSException) as error:
            raise self._error(str(error)) from error
        self._socket.setblocking(False)  # dnspython applies its timeout only to a non-blocking socket

    def close(self) -> None:
        self._socket.close()

    def read(self) -> Records:
        found = [rrset for kind in _ADDRESS_TYPES for rrset in self._query(self._name, kind)]
        if found and not self._exists(found[0]):
            found = []
        if found and found[0].rdtype == dns.rdatatype.CNAME:
            return Records(cname=found[0][0].to_text().rstrip(".").lower())
        markers = [rrset for rrset in self._query(self._marker_name, "TXT") if self._exists(rrset)]
        return Records(
            addresses=tuple(sorted(record.to_text() for rrset in found for record in rrset)),
            ttls=frozenset(rrset.ttl for rrset in found),
            markers=tuple(sorted(record.to_text().strip('"') for rrset in markers for record in rrset)),
        )

    def replace(self, current: Records, desired: Records) -> None:
        update = dns.update.UpdateMessage(self._zone)
        update.absent(self._name, "CNAME")  # the server would silently ignore the addresses
        for (name, kind), values in self._rrsets(current).items():
            if values:
                update.present(name, kind, *values)
                update.delete(name, kind)
            else:
                update.absent(name, kind)
        for (name, kind), values in self._rrsets(desired).items():
            if values:
                update.add(name, self._settings.ttl, kind, *values)
        self._send(update)

    def _rrsets(self, records: Records) -> dict[tuple[dns.name.Name, str], list[str]]:
        rrsets = {(self._name, kind): [a for a in records.addresses if record_type(a) == kind] for kind in _ADDRESS_TYPES}
        return {**rrsets, (self._marker_name, "TXT"): [f'"{marker}"' for marker in records.markers]}

    def _query(self, name: dns.name.Name, kind: str) -> list[dns.rrset.RRset]:
        """Return the name's RRset of this type, or its CNAME."""
        query = dns.message.make_query(name, kind)
        query.flags &= ~dns.flags.RD
        response = self._send(query, dns.rcode.NXDOMAIN)
        if not response.flags & dns.flags.AA:
            raise self._error(f"not authoritative for {name}")
        return [rrset for rrset in response.answer if rrset.name == name]

    def _exists(self, rrset: dns.rrset.RRset) -> bool:
        """Return False if a wildcard produced this answer. Unlike a query, a prerequisite never matches a wildcard."""
        update = dns.update.UpdateMessage(self._zone)
        update.present(rrset.name, rrset.rdtype)
        return self._send(update, dns.rcode.NXRRSET).rcode() == dns.rcode.NOERROR

    def _send(self, request: dns.message.Message, *expected: dns.rcode.Rcode) -> dns.message.Message:
        """Return the response. Raises ProviderError unless it is signed, and its code is NOERROR or `expected`."""
        request.use_tsig(self._key)
        try:
            response = dns.query.tcp(request, self._socket.getpeername()[0], TIMEOUT, sock=self._socket)
        except (OSError, EOFError, dns.exception.DNSException) as error:
            raise self._error(_TSIG_CAUSES.get(type(error)) or str(error) or type(error).__name__) from error
        if (code := response.rcode()) not in (dns.rcode.NOERROR, *expected):
            raise self._error(f"{dns.rcode.to_text(code)}: {_RCODE_CAUSES.get(code, 'see its log')}")
        if not response.had_tsig:
            raise self._error("the response is not signed")
        return response

    def _error(self, cause: str) -> ProviderError:
        return ProviderError(f"{self._settings.server} port {self._settings.port}: {cause}")
