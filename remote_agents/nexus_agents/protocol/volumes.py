"""Define where the data of volumes is stored."""

from __future__ import annotations

import json
import re
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import Any

from .codec import (
    LENIENT,
    LENIENT_TIMESTAMP,
    wire,
)
from .spec import ServiceSpec

VOLUMES_DIRECTORY = "/var/lib/nexus-volumes"  # on each worker; has one subdirectory per named volume
VOLUME_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")  # also matches host names and the names of copies
RENAMING = "volume.rename has not finished"  # the reason of its holds


def members_by_host(specs: Iterable[ServiceSpec], volume: str) -> dict[str, ServiceSpec]:
    """Return the members that replicate a volume, without the vacant ones. Empty for any other volume."""
    return {spec.member_host: spec for spec in specs if spec.member_host and volume in spec.pinned_volumes}


def _safe_name(value: Any) -> str:
    """Reject names that are unsafe in a path or on a terminal."""
    return value if isinstance(value, str) and VOLUME_NAME.fullmatch(value) else ""


def _hold(value: Any) -> Any:
    """Treat an unreadable hold as a hold, so that nothing starts on data that may be incomplete."""
    if not value:
        return None
    return value if isinstance(value, dict) else {"reason": "unreadable" if isinstance(value, list) else json.dumps(value)}


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeHold:
    """An operator's command is working on the volume, so no service may use it.

    Attributes:
        session: The Consul session with which the command holds an application lock. Empty if unknown.
        releasable: Whether the primary may release the hold once that lock is gone: the services could run before the
            hold, and the command has not begun to change the data.
    """

    reason: str = field(default="", metadata=LENIENT)
    since: float = field(default=0, metadata=LENIENT_TIMESTAMP)  # Unix seconds
    command: str = field(default="", metadata=wire(omit=True, lenient=True))
    session: str = field(default="", metadata=wire(omit=True, lenient=True))
    releasable: bool = field(default=False, metadata=wire(omit=True, lenient=True))

    def is_abandoned(self, lock_sessions: Container[str]) -> bool:
        """Return whether the command has lost its lock, given the sessions of all application locks since the hold."""
        return bool(self.session) and self.session not in lock_sessions


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumePlacement:
    """The host that has a volume's data, under `keys.VOLUMES`.

    The primary creates it with the first placement. After that, it only promotes a standby or releases an abandoned
    hold. Read a damaged value as `VolumePlacement()`: its location is unknown, which is no reason to start or stop anything.

    For a group's volume, it is the host of the member that takes the backups, and the primary moves it.
    """

    host: str = field(default="", metadata=wire(clean=_safe_name))  # empty if unknown
    hold: VolumeHold | None = field(default=None, metadata=wire(clean=_hold))
    # The hosts that were unavailable when a restore replaced their copy. They may still run the volume's services.
    fenced: tuple[str, ...] = field(default=(), metadata=wire(omit=True, lenient=True, skip_invalid=True))
    restore_id: str = field(default="", metadata=wire(omit=True, lenient=True))  # of the last restore; see `BackupResult`


@dataclass(frozen=True, slots=True, kw_only=True)
class AnonymousVolumes:
    """Data directories of an image that no volume covers. The primary writes it in `keys.ANONYMOUS_VOLUMES`."""

    revision: str
    paths: tuple[str, ...] = field(metadata=wire(skip_invalid=True))
