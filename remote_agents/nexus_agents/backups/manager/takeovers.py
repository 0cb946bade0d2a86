"""Record this cluster's takeover in the repositories, and give up ownership if they record a later takeover.

Without this, a former owner that returns would upload outdated data as the newest backup. The record is a tagged snapshot
in the repository of CONSUL, whose key no worker has. It is not a backup, so no prune deletes it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from dataclasses import replace

from ...common.consul import Consul, ConsulError, read_prefixes
from ...common.notify import log
from ...common.runtime import Lock, Thread, now
from ...protocol import keys
from ...protocol.backups import CONSUL, Keyring, ManagerSettings, tag_value
from ...protocol.codec import to_data
from ...protocol.ownership import OwnershipState
from ..errors import BackupError
from ..restic import Restic

_TAG = "takeover"
VALID_FOR = 30.0  # seconds until a repository is read again
MAX_WAIT = 8.0  # seconds; less than a worker waits for the key service


class TakeoverCheck:
    """The check of this cluster's generation against the takeovers recorded in the destinations. Thread-safe.

    Only the `shared` destinations are checked, which are those that another cluster can reach.
    """

    def __init__(self, consul: Consul, keyring: Keyring, settings: ManagerSettings, shared: Collection[str]) -> None:
        self._consul, self._keyring, self._settings, self._shared = consul, keyring, settings, shared
        self._lock = Lock()
        self._threads: dict[str, Thread] = {}
        self._valid_until: dict[tuple[str, int], float] = {}  # by destination and generation

    def refresh(self, destinations: Iterable[str]) -> None:
        """Update `keys.OWNERSHIP` before a write. An unreadable destination is skipped, or it would block the others."""
        deadline = now() + MAX_WAIT
        for thread in [self._start(name) for name in destinations if name in self._shared]:
            thread.join(max(0.0, deadline - now()))

    def _start(self, destination: str) -> Thread:
        with self._lock:
            thread = self._threads.get(destination)
            if not (thread and thread.is_alive()):
                thread = self._threads[destination] = Thread(target=self._try_compare, args=[destination], daemon=True)
                thread.start()
            return thread

    def _try_compare(self, destination: str) -> None:
        with contextlib.suppress(BackupError, ConsulError):  # the repository's own check reports the failure
            self._compare(destination)

    def _compare(self, destination: str) -> None:
        consul, settings = self._consul.clone(), self._settings
        values = read_prefixes(consul, keys.OWNERSHIP, consistent=True)
        own = values.ownership()
        if not own.is_owner or now() < self._valid_until.get((destination, own.generation), 0):
            return
        credentials = self._keyring.credentials(destination, CONSUL, admin=True)
        restic = Restic(credentials, binary=settings.restic, cache_dir=settings.cache)
        tags = (tag_value(snapshot.tags, _TAG) for snapshot in restic.snapshots())
        newest = max((int(tag) for tag in tags if tag.isdecimal()), default=0)
        if newest > own.generation:
            log(f"A recovered copy of this cluster has taken over {destination}")
            superseded = replace(own, state=OwnershipState.SUPERSEDED, generation=newest)
            consul.put(f"/v1/kv/{keys.OWNERSHIP}?cas={values.index(keys.OWNERSHIP)}", to_data(superseded))
            return
        if newest < own.generation:
            tag = f"{_TAG}={own.generation}"
            restic.backup_command(["echo", tag], filename=_TAG, host=settings.host, tags=[tag])
            log(f"Recorded the takeover in {destination}")
        self._valid_until[destination, own.generation] = now() + VALID_FOR
