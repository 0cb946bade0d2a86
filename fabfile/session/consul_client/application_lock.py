"""Hold an application's lock, which allows one change to that application at a time.

The lock is a key that a Consul session holds. An application lock is acquired before the cluster lock is read, and the
cluster lock is acquired before the application locks are read, so at least one of two contenders sees the other. The
application then yields, which lets a cluster change start however many deploys are waiting.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from http import HTTPStatus
from threading import Event, Thread

from nexus_agents.protocol.keys import APPLICATION_LOCKS
from nexus_agents.protocol.locks import LockHolder
from nexus_agents.protocol.view import KvView

from ...common.errors import HostError, LockBusyError, LockLostError, NexusError
from ...common.formatting import Reporter
from ..ssh.remote import Remote, unguarded
from .api import Consul, ConsulApiError, query_first_server
from .kv import CheckSession, KvStore
from .lock_holders import (
    BUSY_HINT,
    POLL_INTERVAL,
    describe_cluster_lock,
    fetch_blocking_lock,
    is_other_process,
    new_lock_holder,
    wait_for_cluster_lock,
)

SESSION_TTL = 25  # seconds; Consul invalidates a session after up to twice its TTL
_RENEW_INTERVAL = 5.0  # seconds
_UNKNOWN_HOLDER = LockHolder("", "an unknown client", "?", "")

held_application_locks: dict[str, ApplicationLock] = {}  # those of this process, by application


@dataclass(frozen=True, slots=True)
class ApplicationHolder:
    """An application lock as stored in Consul."""

    app: str
    session: str
    holder: LockHolder

    def describe(self) -> str:
        return f"{self.holder.owner} holds the lock of application {self.app}: {self.holder.operation}"


class ApplicationLock:
    """An application's lock, held by this process."""

    def __init__(self, session: _ConsulSession, app: str, holder: LockHolder) -> None:
        self._session, self._app, self.holder = session, app, holder

    @property
    def session(self) -> str:
        """The ID of the Consul session that holds the lock."""
        return self._session.id

    @property
    def fence(self) -> CheckSession:
        """An operation that makes `KvStore.transact` raise KvConflictError if the lock was lost."""
        return CheckSession(APPLICATION_LOCKS.of(self._app), self._session.id)

    def check(self) -> None:
        """Confirm with one request that the lock is still held.

        Raises:
            LockLostError: Another command may have changed the application since.
            HostError: No server responds.
        """
        if not self._session.renew():
            raise LockLostError(f"the lock of application {self._app}")


class _ConsulSession:
    """A Consul session that is renewed in the background until it is closed."""

    def __init__(self, managers: Sequence[Remote], name: str) -> None:
        self._managers, self._closed = list(managers), Event()
        # No health checks: the session must outlive the manager that created it. No lock-delay: writes are fenced.
        body = {"Name": name, "TTL": f"{SESSION_TTL}s", "Behavior": "delete", "LockDelay": "1ms"}
        self.id = self._put("create", {**body, "Checks": [], "NodeChecks": []})
        Thread(target=self._renew_until_closed, daemon=True).start()

    def renew(self) -> bool:
        """Reset the TTL, and return whether the session still exists. Raises HostError."""
        return bool(self._put(f"renew/{self.id}"))

    def close(self) -> None:
        """Destroy the session, which deletes its key. If that fails, it expires."""
        self._closed.set()
        with suppress(HostError):
            self._put(f"destroy/{self.id}")

    def _renew_until_closed(self) -> None:
        while not self._closed.wait(_RENEW_INTERVAL):
            with suppress(NexusError):
                if not self.renew():
                    return

    def _put(self, path: str, body: object = None) -> str:
        """Return the ID of the session in the response, or "" if there is none."""

        def request(consul: Consul) -> tuple[str, str]:
            try:
                response = consul.request("PUT", f"/v1/session/{path}", body)
            except ConsulApiError as error:
                if error.code != HTTPStatus.NOT_FOUND:
                    raise
                response = None
            session = response[0] if isinstance(response, list) else response
            return consul.host, str(session["ID"]) if isinstance(session, dict) else ""

        with unguarded():
            host, session_id = query_first_server(self._managers, request)
        self._managers = sorted(self._managers, key=lambda remote: remote.host.name != host)
        return session_id


@contextmanager
def application_lock(
    managers: Sequence[Remote], app: str, command: str, report: Reporter, *, changes_volumes: bool = False
) -> Iterator[ApplicationLock]:
    """Hold the application's lock while the block runs. Wait while another process holds it or the cluster lock.

    The lock is reentrant. A process that needs both kinds takes the cluster lock first, and several applications in the
    order of their names.

    Args:
        managers: A majority of them must be reachable.
        command: Shown to the processes that wait for this one.
        report: Receives a line for each holder that this process waits for.
        changes_volumes: True for a volume command. It has checked the hosts and the data before, so it does not wait
            for a command that may change them.

    Raises:
        LockBusyError: With `changes_volumes`, another process holds the cluster lock or changes the application's volumes.
        HostError: The managers are unreachable, or Consul has no leader.
    """
    if app in held_application_locks:
        yield held_application_locks[app]
        return
    store, holder = KvStore(managers), replace(new_lock_holder(command), changes_volumes=changes_volumes)
    while True:
        session = _ConsulSession(managers, f"nexus application {app}")
        try:
            is_acquired = store.acquire(APPLICATION_LOCKS.of(app), holder, session.id)
            # If this process has another application's lock, the cluster lock's holder is waiting for it.
            blocking = fetch_blocking_lock(managers) if is_acquired and not held_application_locks else None
            if is_acquired and not blocking:
                held_application_locks[app] = ApplicationLock(session, app, holder)
                yield held_application_locks[app]
                return
        finally:
            held_application_locks.pop(app, None)
            session.close()
        if blocking and changes_volumes:
            raise LockBusyError(describe_cluster_lock(blocking), BUSY_HINT)
        if blocking:
            wait_for_cluster_lock(managers, report)
        else:
            _wait_for_application(managers, app, holder, report)


def _wait_for_application(managers: Sequence[Remote], app: str, waiter: LockHolder, report: Reporter) -> None:
    store, reported = KvStore(managers), None
    while holders := _parse_holders(store.view(APPLICATION_LOCKS.of(app))):
        current = holders[0]
        if not is_other_process(current.holder.origin):
            destroy_session(managers, current.session)
            return
        if waiter.changes_volumes and current.holder.changes_volumes:
            raise LockBusyError(current.describe(), BUSY_HINT)
        if current != reported:
            report(f"waiting: {current.describe()}")
        reported = current
        time.sleep(POLL_INTERVAL)


def fetch_application_holders(managers: Sequence[Remote]) -> list[ApplicationHolder]:
    """Return the application locks of other processes. Raises HostError if Consul is down or has no leader."""

    def query(consul: Consul) -> KvView | None:
        # Without a leader, a consistent read would take several seconds to fail.
        return KvStore(consul).get_prefix(APPLICATION_LOCKS) if consul.status.leader() else None

    holders = _parse_holders(query_first_server(managers, query))
    return [held for held in holders if is_other_process(held.holder.origin)]


def destroy_session(managers: Sequence[Remote], session: str) -> None:
    """End another process's application lock. That process can no longer publish. Raises HostError."""
    query_first_server(managers, lambda consul: consul.request("PUT", f"/v1/session/destroy/{session}"))


def _parse_holders(values: KvView) -> list[ApplicationHolder]:
    return [
        ApplicationHolder(app, session, values.get(key) or _UNKNOWN_HOLDER)
        for app, key in values.keys_of(APPLICATION_LOCKS).items()
        if (session := values.entry(key).session)
    ]
