"""Upload Consul snapshots, every hour and after each change to what a recovery needs."""

from __future__ import annotations

import gzip
import http.client
import os
import shutil
import tempfile
import zlib
from contextlib import closing
from typing import IO

from ...common.notify import read_token
from ...common.unix_http import UnixConnection
from ...protocol import keys
from ...protocol.backups import CONSUL_FILE, FailureReason, ManagerSettings, SnapshotInfo, SnapshotKind, tag_value
from ...protocol.spec import content_hash
from ..errors import BackupError
from ..restic import Restic
from .store import State

INTERVAL = 3000.0  # seconds; shorter than the time between two checks of a repository, so that each check uploads
KEEP = 30 * 86400.0  # seconds
_CONSUL_TIMEOUT, _UPLOAD_TIMEOUT = 60.0, 600.0  # seconds
_DOWNLOAD_ATTEMPTS = 5
_DOWNLOAD_ERRORS = (OSError, http.client.HTTPException, EOFError, zlib.error)


def fingerprint(state: State) -> str:
    """Return a digest that changes with the services, routes, hosts, policies and the hosts of volumes."""
    indexes = [state.values.index(key) for key in (keys.DESIRED_SERVICES, keys.DESIRED_HOSTS, keys.BACKUP_POLICIES)]
    return content_hash([indexes, {name: state.placement(name).host for name in state.values.keys_of(keys.VOLUMES)}])[:12]


def is_due(state: State, newest: SnapshotInfo | None, now: float) -> bool:
    """Return whether to upload a snapshot. A cluster without services uploads none, because it may be awaiting a restore."""
    is_current = newest and now - newest.at < INTERVAL and tag_value(newest.tags, "state") == fingerprint(state)
    return bool(state.services) and not is_current


def upload(restic: Restic, settings: ManagerSettings, state: State) -> None:
    """Take a snapshot and store it. Raises BackupError."""
    tags = (
        SnapshotKind.CONSUL.tag,
        f"services={len(state.services)}",
        f"volumes={len(state.values.keys_of(keys.VOLUMES))}",
        f"state={fingerprint(state)}",
    )
    options = [f"--host={settings.host}", f"--stdin-filename={CONSUL_FILE}", *(f"--tag={tag}" for tag in tags)]
    try:
        # The file has no name, so that a crash leaves no unencrypted tokens behind.
        with tempfile.TemporaryFile(dir=settings.cache, buffering=0) as file:
            download(settings.consul, read_token(settings.snapshot_token), file)
            file.seek(0)
            restic.run("backup", "--quiet", "--cleanup-cache", "--stdin", *options, stdin=file, timeout=_UPLOAD_TIMEOUT)
    except _DOWNLOAD_ERRORS as error:
        raise BackupError(FailureReason.DUMP_FAILED, f"cannot take a Consul snapshot: {error}") from error


def download(address: str, token: str, file: IO[bytes]) -> None:
    """Replace the file's content with a complete snapshot from the Consul at `address`, a socket path or `HOST:PORT`.

    A follower forwards the request to the leader, which often resets that connection before all data is read
    (hashicorp/consul issue 6893). Such a failure is retried at once.

    Raises:
        OSError, http.client.HTTPException, EOFError, zlib.error: Consul timed out, or the last attempt failed.
    """
    for attempt in range(1, _DOWNLOAD_ATTEMPTS + 1):
        file.seek(0)
        file.truncate()
        try:
            _download_once(address, token, file)
        except _DOWNLOAD_ERRORS as error:
            if attempt == _DOWNLOAD_ATTEMPTS or isinstance(error, TimeoutError):
                raise
        else:
            return


def _download_once(address: str, token: str, file: IO[bytes]) -> None:
    connect = UnixConnection if address.startswith("/") else http.client.HTTPConnection
    with closing(connect(address, timeout=_CONSUL_TIMEOUT)) as connection:
        connection.request("GET", "/v1/snapshot", headers={"X-Consul-Token": token})
        response = connection.getresponse()
        if response.status != 200:
            raise http.client.HTTPException(f"{response.status} {response.read(200).decode(errors='replace')}")
        shutil.copyfileobj(response, file)
    # Consul sends the status before the data, so only the archive's checksum shows that it is complete.
    file.seek(0)
    with gzip.GzipFile(fileobj=file, mode="rb") as archive:
        if not archive.seek(0, os.SEEK_END):
            raise EOFError("the response is empty")
