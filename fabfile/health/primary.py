"""Find the primary, hand it over to another manager, and read the event log."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator

from nexus_agents.protocol import keys
from nexus_agents.protocol.keys import PRIMARY_LOCK
from nexus_agents.protocol.leadership import EventKind, PromotionRequest

from ..common.errors import HostError, RefusedError, parsing_host_data
from ..common.polling import Attempts
from ..common.refusals import Refusal
from ..session.consul_client.api import Consul
from ..session.consul_client.kv import KvStore
from ..session.context import Session
from ..session.ssh.remote import Remote
from .history import LoggedEvent, parse_events
from .queries import fetch_services_health

HANDOVER_TIMEOUT = 20.0  # seconds; a handover normally takes less than one


def _consul_with_leader(session: Session) -> Consul:
    """Return a client for the first manager that has a Raft leader. Raises HostError if none has."""

    def require_leader(consul: Consul) -> Consul:
        if not consul.status.leader():
            raise HostError(consul.host, "Consul has no Raft leader", "inv status")
        return consul

    return session.query(require_leader)


def promote_manager(session: Session, host: str) -> tuple[int, float]:
    """Make the manager `host` the primary. The request is repeated once if another manager wins the election.

    Returns:
        The new epoch, and the duration of the handover in seconds.

    Raises:
        RefusedError: The manager declined, or did not take over in time.
    """
    return _promote(session, host, may_repeat=True)


def _promote(session: Session, host: str, may_repeat: bool) -> tuple[int, float]:
    before = fetch_services_health(session)
    store = KvStore(_consul_with_leader(session))
    started_at = time.monotonic()
    store.put(keys.PROMOTION, PromotionRequest(host=host))
    for _ in Attempts(HANDOVER_TIMEOUT, 0.1):
        # Read this before the health: the manager deletes the key after it has taken over or declined.
        is_handled = not store.get(keys.PROMOTION).exists
        health = fetch_services_health(session)
        if health.primary == host and health.epoch > before.epoch:
            return health.epoch, time.monotonic() - started_at
        if is_handled:
            break
    store.delete(keys.PROMOTION)
    # A Raft election, as follows a healed partition, can outlast the time for which the others leave the lock to `host`.
    if may_repeat and health.epoch > before.epoch:
        return _promote(session, host, may_repeat=False)
    recent = (logged.event for logged in fetch_events(session, False) if logged.event.epoch >= before.epoch)
    reasons = [event.text for event in recent if event.kind is EventKind.PROMOTION_DECLINED]
    reason = reasons[-1] if reasons else f"{host} did not take over within {HANDOVER_TIMEOUT:.0f} s"
    refusal = Refusal.REQUEST_DECLINED if reasons else Refusal.TIMED_OUT
    hint = f"last lines of its orchestrator log: {_last_log_lines(session[host])}"
    raise RefusedError(refusal, f"{reason}; current primary: {health.primary or 'none'}", hint)


def _last_log_lines(remote: Remote) -> str:
    try:
        argv = ["journalctl", "--unit", "nexus-orchestrator", "--lines", "2", "--output", "cat", "--no-pager"]
        result = remote.run(argv, repeat=True)
    except HostError as error:
        return f"not available: {error.message}"
    return " / ".join(result.stdout.decode("utf-8", "replace").split("\n")).strip(" /") or "none"


def fetch_events(session: Session, forever: bool) -> Iterator[LoggedEvent]:
    """Yield the cluster's events, oldest first. If `forever` is set, then yield new ones as they occur.

    Raises:
        HostError: No manager has a Raft leader.
    """
    store, seen_keys = session.store, set[str]()
    for values in store.watch_prefix(keys.EVENTS):
        yield from parse_events(values, skip=seen_keys)
        seen_keys.update(values)
        if not forever:
            return


def find_primary(remotes: Iterable[Remote]) -> str | None:
    """Return the host that holds the primary lock according to the first manager that responds, or None."""
    for remote in remotes:
        consul = Consul(remote)
        try:
            with parsing_host_data(remote.host.name, "the primary lock"):
                if not (holder := KvStore(consul).get(PRIMARY_LOCK).session):
                    return None
                _, session = consul.session.info(holder)
                return str(session["Node"]) if session else None
        except HostError:
            continue
    return None
