"""Store which peers may download which artifacts from this host.

The agent maintains one file with the primary's grants. Each deploy adds another, which is named after the time at which it
expires, in seconds since boot. Only root can read them, and a reboot removes them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ..common import runtime
from ..common.atomic_files import write_atomically
from ..protocol.codec import ProtocolError, decode, encode
from ..protocol.peers import GRANT_SECONDS, Grant, Grants
from .store import ROOT

RUNTIME_DIRECTORY = "run/nexus-peer"
_MIN_TICKET_LENGTH = 16


def set_standing_grants(grants: Iterable[Grant], root: Path = ROOT) -> None:
    """Replace the grants that do not expire. Raises OSError."""
    _write(root / RUNTIME_DIRECTORY / "standing.json", grants)


def add_temporary_grants(grants: Iterable[Grant], now: float, root: Path = ROOT) -> None:
    """Add grants for GRANT_SECONDS, and remove those that have expired. Raises OSError."""
    remove_expired_grants(now, root)
    _write(root / RUNTIME_DIRECTORY / f"{int(now) + GRANT_SECONDS}-{os.urandom(8).hex()}.json", grants)


def remove_expired_grants(now: float, root: Path = ROOT) -> None:
    """Remove the files of the grants that have expired. Raises OSError."""
    for file in (root / RUNTIME_DIRECTORY).glob("*.json"):
        if _has_expired(file, now):
            file.unlink(missing_ok=True)


def grants_for(address: str, now: float, root: Path = ROOT) -> list[Grant]:
    """Return the valid grants of the peer that has this mesh address."""
    grants: list[Grant] = []
    for file in (root / RUNTIME_DIRECTORY).glob("*.json"):
        with suppress(FileNotFoundError, ProtocolError):
            grants += () if _has_expired(file, now) else decode(Grants, file.read_bytes()).grants
    return [grant for grant in grants if address in grant.addresses and len(grant.ticket) >= _MIN_TICKET_LENGTH]


def _has_expired(file: Path, now: float) -> bool:
    expiry = file.name.partition("-")[0]
    return expiry.isdecimal() and int(expiry) <= now


def _write(file: Path, grants: Iterable[Grant]) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(file, encode(Grants(tuple(grants))).decode(), 0o600)


def main() -> int:
    """Add the `Grants` on stdin, and return the exit code."""
    try:
        add_temporary_grants(decode(Grants, sys.stdin.buffer.read()).grants, runtime.now())
    except (OSError, ProtocolError) as error:
        print(f"cannot store the grants: {error}", file=sys.stderr)
        return 1
    return 0
