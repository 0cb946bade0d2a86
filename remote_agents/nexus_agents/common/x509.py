"""Parse the validity period of a certificate.

The `ssl` module exposes the dates only of certificates that it has verified. These certificates may be expired or signed
by Caddy's internal CA, so this module parses the DER encoding itself.
"""

from __future__ import annotations

import re
from calendar import timegm
from collections.abc import Iterator

_UTC_TIME, _GENERALIZED_TIME, _SEQUENCE = 0x17, 0x18, 0x30


def parse_validity(der: bytes) -> tuple[int, int]:
    """Return notBefore and notAfter as Unix times. Raises ValueError if `der` is not a certificate."""
    try:
        certificate = next(_der_values(der))[1]
        fields = list(_der_values(next(_der_values(certificate))[1]))
        # The fields are version (optional), serial number, algorithm, issuer and validity, the first pair of times.
        for tag, value in fields:
            parts = list(_der_values(value)) if tag == _SEQUENCE else []
            if len(parts) == 2 and all(kind in (_UTC_TIME, _GENERALIZED_TIME) for kind, _ in parts):
                not_before, not_after = (_parse_time(kind, text.decode("ascii")) for kind, text in parts)
                return not_before, not_after
    except (StopIteration, IndexError, UnicodeError):
        pass
    raise ValueError("invalid certificate")


def _der_values(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each consecutive DER value (X.690, definite lengths)."""
    offset = 0
    while offset < len(der):
        tag, length, offset = der[offset], der[offset + 1], offset + 2
        if length & 0x80:
            size = length & 0x7F
            length, offset = int.from_bytes(der[offset : offset + size], "big"), offset + size
        yield tag, der[offset : offset + length]
        offset += length


def _parse_time(kind: int, text: str) -> int:
    """Parse an RFC 5280 time, which is always UTC. Two-digit years below 50 mean 20xx."""
    if kind == _UTC_TIME:
        text = ("20" if text < "5" else "19") + text
    if not re.fullmatch(r"[0-9]{14}Z", text):
        raise ValueError("invalid certificate time")
    year, *rest = int(text[:4]), *(int(text[n : n + 2]) for n in range(4, 14, 2))
    return timegm((year, rest[0], rest[1], rest[2], rest[3], rest[4], 0, 0, 0))
