"""Hold the cluster lock, which excludes every other cluster change, drill and application deploy.

The lock is a file on the managers and on every host being changed, so it works before Consul is installed and while Consul
is down. A process has it if no host reports another holder and a majority of the managers has stored it. One thread per
host renews it, so a host that hangs does not delay the others.

While the lock is held, every command and Consul request of this process first calls `ClusterLock.check`.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum, auto
from threading import Event, Lock, Thread

from ...common.errors import HostError, LockBusyError, LockLostError
from ...common.formatting import Reporter
from ...common.polling import Attempts
from ..facts.model import Facts, LockFact
from ..ssh.fleet import for_each_host
from ..ssh.remote import Remote, guarded_by
from .application_lock import SESSION_TTL, ApplicationHolder, fetch_application_holders, held_application_locks
from .lock_holders import (
    BUSY_HINT,
    POLL_INTERVAL,
    LockReply,
    describe_cluster_lock,
    find_blocking_lock,
    is_other_process,
    new_lock_holder,
    run_lock_script,
)

LOCK_TTL = 45  # seconds until a lock expires, by the host's clock
_LEASE = 35.0  # seconds for which a renewal lets this process start commands; the rest of the TTL lets them arrive
_RENEW_INTERVAL = 10.0  # seconds
_RETRY_INTERVAL = 1.0  # seconds after a failed renewal
_CONFIRM_TIMEOUT = 20.0  # seconds that `check` waits for a renewal after the lease has ended
# If two processes race for the lock, the one that got the first manager waits this many seconds for the other to back off.
_CONTENTION_TIMEOUT = 3

_held: list[ClusterLock] = []  # the lock of this process, if it has one


class Wait(Enum):
    """Which holders `cluster_lock` waits for. Any other raises LockBusyError, as it may invalidate the caller's plan."""

    NEVER = auto()
    FOR_APPLICATIONS = auto()  # except for their volume commands
    ALWAYS = auto()  # for a caller that plans under the lock, or calls `ClusterLock.is_first_since`


@dataclass(frozen=True, slots=True)
class _Moment:
    """A time on both clocks: the monotonic one stops while a laptop is suspended, and the other can be set back."""

    monotonic: float
    wall: float

    @classmethod
    def now(cls) -> _Moment:
        return cls(time.monotonic(), time.time())

    @property
    def age(self) -> float:
        return max(time.monotonic() - self.monotonic, time.time() - self.wall)


class ClusterLock:
    """The cluster lock, held by this process.

    Attributes:
        id: A random ID for this acquisition.
        owner: `user@machine`.
    """

    def __init__(self, remotes: Sequence[Remote], command: str) -> None:
        holder = new_lock_holder(command)
        self.id, self.owner = holder.id, holder.owner
        self._arguments = (holder.id, str(LOCK_TTL), holder.origin, holder.owner, holder.operation)
        self._voters = {remote.host.name for remote in _managers(remotes) or remotes}
        self._remotes: dict[str, Remote] = {}  # the hosts that have stored the lock
        self._previous_ids: dict[str, str] = {}
        self._renewed_at: dict[str, _Moment | None] = {}  # None if the host refused the last renewal
        self._renewing: defaultdict[str, Lock] = defaultdict(Lock)  # so that no renewal follows the release
        self._released, self._is_lost = Event(), False

    def is_first_since(self, facts: Mapping[str, Facts]) -> bool:
        """Return whether no other command has held the cluster lock since the probe that returned `facts`.

        Application deploys do not count. They leave no trace in the lock files.
        """
        seen = {name: fact.lock.id if fact.lock else "" for name, fact in facts.items()}
        is_same = all(seen.get(name, previous) in (previous, self.id) for name, previous in self._previous_ids.items())
        return is_same and not find_blocking_lock(facts)

    def check(self) -> None:
        """Return if the lock is certainly still held. This sends no request.

        Half of the managers are enough to keep the lock, because another process needs a majority to acquire it.

        Raises:
            LockLostError: The lock was revoked, or it expired and another command has run since.
            HostError: Too few managers are reachable to tell. A later call can succeed, for example after a reboot.
        """
        for _ in Attempts(_CONFIRM_TIMEOUT, 0.1):
            if self._is_lost:
                raise LockLostError("the cluster lock")
            if 2 * sum(renewal.age < _LEASE for renewal in self._voter_renewals()) >= len(self._voters):
                return
        raise HostError("cluster", "cannot renew the cluster lock: too few managers are reachable", "inv status")

    def release(self) -> None:
        """Release the lock, if that has not happened yet. On an unreachable host, it expires."""

        def release_on(remote: Remote) -> None:
            with self._renewing[remote.host.name]:
                run_lock_script(remote, "release", self.id)

        if not self._released.is_set():
            self._released.set()
            for_each_host(self._remotes.values(), release_on)

    def acquire(self, remotes: Sequence[Remote]) -> LockFact | None:
        """Store the lock on more hosts and start renewing it there. On failure, those hosts are left as they were.

        Returns:
            None on success, or the lock of another process.

        Raises:
            HostError: No majority of the managers has stored the lock.
        """
        remotes = [remote for remote in remotes if remote.host.name not in self._remotes]
        started_at = _Moment.now()
        replies, errors = self._take(remotes)
        taken = {name: reply.previous_id for name, reply in replies.items() if reply.previous_id is not None}
        other = next((reply.held for reply in replies.values() if reply.held), None)
        stored = [remote for remote in remotes if remote.host.name in taken]
        if other or (errors and 2 * len(self._voters & {*taken, *self._remotes}) <= len(self._voters)):
            for_each_host(stored, lambda remote: run_lock_script(remote, "withdraw", self.id))
            if other:
                return other
            raise next((error for error in errors if error.host in self._voters), errors[0])
        self._previous_ids |= taken
        for remote in stored:
            self._remotes[remote.host.name], self._renewed_at[remote.host.name] = remote, started_at
            Thread(target=self._renew_until_released, args=(remote,), daemon=True).start()
        return None

    def _take(self, remotes: Sequence[Remote]) -> tuple[dict[str, LockReply], list[HostError]]:
        def take(remote: Remote) -> LockReply:
            reply = run_lock_script(remote, "take", *self._arguments)
            if reply.held and not is_other_process(reply.held.origin):
                run_lock_script(remote, "release", reply.held.id)
                return run_lock_script(remote, "take", *self._arguments)
            return reply

        for _ in Attempts(_CONTENTION_TIMEOUT, 0.3):
            replies, errors = for_each_host(remotes, take)
            if not any(reply.held for reply in replies.values()) or replies[min(self._voters & {*replies} or replies)].held:
                break
        return replies, errors

    def _renew_until_released(self, remote: Remote) -> None:
        name = remote.host.name
        while not (self._released.wait(_RETRY_INTERVAL) or self._is_lost):
            if (last := self._renewed_at[name]) and last.age < _RENEW_INTERVAL:
                continue
            if remote.seconds_since_failure < _RENEW_INTERVAL:  # `ufw limit ssh` locks out a client that retries faster
                continue
            started_at = _Moment.now()
            # Another thread can reset the connection at any point, and no error may end the renewals.
            with suppress(Exception), self._renewing[name]:
                if self._released.is_set():
                    return
                is_renewed = run_lock_script(remote, "renew", *self._arguments).previous_id is not None
                self._renewed_at[name] = started_at if is_renewed else None
                if 2 * len(self._voter_renewals()) < len(self._voters):
                    self._is_lost = True

    def _voter_renewals(self) -> list[_Moment]:
        return [renewal for name in self._voters if (renewal := self._renewed_at.get(name))]


@contextmanager
def cluster_lock(
    remotes: Sequence[Remote], command: str, report: Reporter, *, wait: Wait = Wait.FOR_APPLICATIONS, guard: bool = True
) -> Iterator[ClusterLock]:
    """Hold the cluster lock while the block runs. A nested call adds its hosts to the lock that is already held.

    Args:
        remotes: The reachable managers, and the other hosts that change.
        command: Shown to the processes that wait for this one.
        report: Receives a line for each holder that this process waits for.
        guard: False if the block must reach hosts while the managers are down. It then calls `check` itself.

    Raises:
        LockBusyError: Another process holds a lock that `wait` does not cover. A process that has an application lock
            never waits for the cluster lock, whose holder is waiting for that application.
        HostError: No majority of the managers is reachable.
    """
    if _held:
        if other := _held[0].acquire(remotes):
            raise LockBusyError(describe_cluster_lock(other), BUSY_HINT)
        yield _held[0]
        return
    lock, reported = ClusterLock(remotes, command), None
    try:
        _held.append(lock)
        while other := lock.acquire(remotes):
            if wait is not Wait.ALWAYS or held_application_locks:
                raise LockBusyError(describe_cluster_lock(other), BUSY_HINT)
            if other.id != reported:
                report(f"waiting: {describe_cluster_lock(other)}")
            reported = other.id
            time.sleep(POLL_INTERVAL)
        _wait_for_applications(_managers(remotes), wait, report)
        with guarded_by(lock.check) if guard else nullcontext():
            yield lock
    finally:
        _held.clear()
        lock.release()


def revoke_cluster_lock(remotes: Sequence[Remote], lock_id: str) -> list[HostError]:
    """Make another process lose the lock within `LOCK_TTL` seconds. Returns the errors of the unreachable hosts."""
    return for_each_host(remotes, lambda remote: run_lock_script(remote, "revoke", lock_id, str(LOCK_TTL)))[1]


def _wait_for_applications(managers: Sequence[Remote], wait: Wait, report: Reporter) -> None:
    """Wait for the running application deploys. If Consul does not respond, they cannot publish either."""
    holders: list[ApplicationHolder] = []
    fetched_at = time.monotonic()
    while True:
        known = holders
        try:
            holders, fetched_at = fetch_application_holders(managers), time.monotonic()
        except HostError:
            if time.monotonic() - fetched_at > SESSION_TTL:  # a shorter failure may be an election
                return
        if not holders:
            return
        for holder in holders:
            if wait is Wait.NEVER or (wait is Wait.FOR_APPLICATIONS and holder.holder.changes_volumes):
                raise LockBusyError(holder.describe(), BUSY_HINT)
            if holder not in known:
                report(f"waiting: {holder.describe()}")
        time.sleep(POLL_INTERVAL)


def _managers(remotes: Sequence[Remote]) -> list[Remote]:
    return [remote for remote in remotes if remote.host.has_role("manager")]
