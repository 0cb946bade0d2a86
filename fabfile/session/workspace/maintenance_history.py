"""Record when the operator last exported secrets, rotated them or backed up a volume.

`inv doctor` reads this history. `state.operations.push_history` shares it with other operators.
"""

from __future__ import annotations

import hashlib
import time
from contextlib import suppress
from pathlib import Path

from ...common.errors import NexusError
from ..facts.diagnostics import MaintenanceHistory
from .state import SECRETS_FILE, StateDirectory
from .vault.pki import read_certificate
from .vault.storage import SecretStorage
from .vault.store import Vault

_VOLUME_KEY_PREFIX = "volume "  # followed by the volume's name
_EMPTY_HISTORY = MaintenanceHistory(exported_at=0.0)


def record_export(directory: Path) -> None:
    """Record that the current secrets have been exported."""
    _record(directory, {"exported": time.time(), "copy": _secrets_checksum(directory)})


def _secrets_checksum(directory: Path) -> str:
    return hashlib.sha256(SecretStorage(directory).read(SECRETS_FILE) or b"").hexdigest()


def record_recovery_key(directory: Path) -> None:
    """Record that the recovery key has been saved."""
    _record(directory, {"recovery key": time.time()})


def record_rotation(directory: Path, kind: str) -> None:
    """Record a rotation of `gossip`, `tokens` or `mesh`. Certificates contain their issue date and need no record."""
    _record(directory, {kind: time.time()})


def record_backup(directory: Path, volume: str) -> None:
    """Record that a volume has been backed up."""
    _record(directory, {f"{_VOLUME_KEY_PREFIX}{volume}": time.time()})


def _record(directory: Path, value: dict[str, float | str]) -> None:
    """Save a record, ignoring errors: the operation itself has succeeded, and `inv doctor` reports a corrupt file."""
    with suppress(NexusError, OSError):
        StateDirectory(directory).save_maintenance_history(value)


def read_maintenance_history(directory: Path) -> MaintenanceHistory:
    """Read the history. Secrets that were never rotated are as old as the CA. Raises NexusError if a file is corrupt."""
    records, secrets = StateDirectory(directory).maintenance_history(), Vault(directory).load()
    if secrets is None:
        return _EMPTY_HISTORY
    rotated_at = {}
    with suppress(ValueError):
        _, issued_at, _ = read_certificate(secrets.authority.cert.encode())
        rotated_at = {kind: float(records.get(kind, issued_at)) for kind in ("gossip", "tokens", "mesh")}
        rotated_at["certs"] = issued_at
    return MaintenanceHistory(
        records.get("exported"),
        "copy" in records and records["copy"] != _secrets_checksum(directory),
        rotated_at,
        {key.removeprefix(_VOLUME_KEY_PREFIX): at for key, at in records.items() if key.startswith(_VOLUME_KEY_PREFIX)},
        secrets.pending_rotations,
        "recovery key" in records,
    )


def try_read_maintenance_history(directory: Path) -> tuple[MaintenanceHistory, str]:
    """Return the history and an empty string, or an empty history and the error message if it cannot be read."""
    try:
        return read_maintenance_history(directory), ""
    except NexusError as error:
        return _EMPTY_HISTORY, error.message
