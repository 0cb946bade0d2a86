"""Upload each version of the cluster's state, which the operator has encrypted to the recovery key.

Each version is a tagged snapshot in the repository of CONSUL. The snapshot is not a backup, so no prune deletes it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import IO

from ...protocol.backups import STATE_TAG, FailureReason, ManagerSettings, SnapshotInfo, tag_value
from ..errors import BackupError
from ..restic import Restic

_UPLOAD_TIMEOUT = 120.0  # seconds


def _read_label(file: IO[bytes]) -> str:
    return file.readline(100).decode(errors="replace").strip()


def current_label(settings: ManagerSettings) -> str:
    """Return `UNIX_SECONDS-VERSION` of this manager's copy, or "" if it has none."""
    try:
        with open(settings.sealed_state, "rb") as file:
            return _read_label(file)
    except OSError:
        return ""


def upload(restic: Restic, settings: ManagerSettings, snapshots: Iterable[SnapshotInfo]) -> None:
    """Upload this manager's copy unless one of `snapshots` has its version. Raises BackupError."""
    uploaded = {tag_value(snapshot.tags, STATE_TAG).partition("-")[2] for snapshot in snapshots}
    try:
        with open(settings.sealed_state, "rb", buffering=0) as file:
            label = _read_label(file)
            if label.partition("-")[2] not in uploaded:
                file.seek(0)
                options = (f"--host={settings.host}", f"--stdin-filename={STATE_TAG}", f"--tag={STATE_TAG}={label}")
                restic.run("backup", "--quiet", "--stdin", *options, stdin=file, timeout=_UPLOAD_TIMEOUT)
    except FileNotFoundError:
        return  # a new manager gets its copy at the end of the deploy
    except OSError as error:
        raise BackupError(FailureReason.DUMP_FAILED, f"cannot read the cluster's state: {error}") from error
