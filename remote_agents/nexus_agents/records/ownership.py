"""Decide whether a domain's records may be changed, and to what.

A TXT record next to each domain names the cluster that owns its A and AAAA records, and the last primary's epoch. A new
primary rewrites it even if the addresses are correct, which fences off its predecessors.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from ..protocol.dns import DnsSettings, DomainStatus, RecordState

MARKER_PREFIX = "heritage=nexus-ops,"
_MARKER = re.compile(MARKER_PREFIX + r"owner=([\w.-]+),epoch=([0-9]{1,19})")


@dataclass(frozen=True, slots=True, kw_only=True)
class Records:
    """What a zone contains for one domain."""

    addresses: tuple[str, ...] = ()  # A and AAAA, sorted
    ttls: frozenset[int] = frozenset()  # of the addresses
    markers: tuple[str, ...] = ()  # the TXT values at `ownership_name`
    cname: str = ""


def record_type(address: str) -> str:
    """Return `A` or `AAAA`."""
    return "AAAA" if ":" in address else "A"


def desired_records(addresses: tuple[str, ...], settings: DnsSettings, epoch: int) -> Records:
    """Return the records of a domain with these addresses. A removed domain has no addresses and no records."""
    if not addresses:
        return Records()
    marker = f"{MARKER_PREFIX}owner={settings.owner},epoch={epoch}"
    return Records(addresses=addresses, ttls=frozenset({settings.ttl}), markers=(marker,))


def find_conflict(current: Records, *, owner: str, epoch: int, adopt: bool, adopt_from: str) -> DomainStatus | None:
    """Return why the records must not be changed, or None if they may be.

    `adopt` does not override another cluster's ownership, or two clusters would keep replacing each other's records.
    `adopt_from` does, but only for the one `OWNER/EPOCH` that it names.
    """
    if current.cname:
        return DomainStatus(state=RecordState.CNAME, detail=current.cname)
    for marker in current.markers:
        if (match := _MARKER.fullmatch(marker)) is None:
            return DomainStatus(state=RecordState.OTHER_OWNER, addresses=current.addresses)
        writer = f"{match[1]}/{match[2]}"
        if writer != adopt_from and (match[1] != owner or int(match[2]) > epoch):
            state = RecordState.FENCED if match[1] == owner else RecordState.OTHER_OWNER
            return DomainStatus(state=state, addresses=current.addresses, detail=writer)
    if current.addresses and not current.markers and not adopt:
        return DomainStatus(state=RecordState.NOT_ADOPTED, addresses=current.addresses)
    return None
