"""Drain hosts and pause placement.

Both are requests in Consul's KV store, which the primary carries out. This module writes them and waits for the result,
for `host.drain`, `pause` and every command that needs an empty host.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from nexus_agents.protocol import keys
from nexus_agents.protocol.hosts import Drain, DrainPurpose, Pause

from ...common.errors import HostError, InputError, RefusedError
from ...common.operator_name import operator_name
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...config.yaml.schema import did_you_mean
from ...health.dns_wait import wait_until_withdrawn
from ...health.maintenance import DrainedHost
from ...health.primary import promote_manager
from ...health.queries import fetch_services_health
from ...health.services import ServicesHealth
from ...health.wait import poll, poll_services
from ...session.console.output import print_message
from ...session.context import Session
from ...session.ssh.remote import Remote

ACKNOWLEDGE_TIMEOUT = 20.0  # seconds: a new primary may have to be elected first
STABLE_PERIOD = 2.0  # seconds without a change before the remaining instances count as final


def drain_state(health: ServicesHealth, host: str) -> DrainedHost | None:
    """Return the state of the host's drain, or None if it is not drained."""
    return next((drained for drained in health.drained if drained.host == host), None)


def drain_host(
    session: Session,
    host: str,
    reason: str,
    allow_downtime: bool,
    silence_seconds: float | None = None,
    *,
    purpose: DrainPurpose = DrainPurpose.MANUAL,
    replacement_address: str | None = None,
) -> None:
    """Request that the primary move all instances off the host.

    The request replaces any existing drain, including its reason and whether it allowed downtime.

    Args:
        silence_seconds: How long to silence the host's alerts. None silences them for as long as it is drained.
    """
    operator, since = operator_name(), round(time.time())
    value = Drain(
        since=since,
        requested_by=operator,
        reason=reason,
        allow_downtime=allow_downtime,
        silence_until=since + silence_seconds if silence_seconds else None,
        purpose=purpose,
        replacement_address=replacement_address,
    )
    session.store.put(keys.DRAINS.of(host), value)


def undrain_host(session: Session, host: str) -> None:
    """End the drain. The host gets missing instances, and replicas that share a host spread to it."""
    session.store.delete(keys.DRAINS.of(host))


def wait_until_undrained(session: Session, host: str) -> ServicesHealth:
    """Wait until the primary has seen the drain end or the timeout expires, then return the services' health.

    Until then, the expected instance counts exclude the host, so incomplete services would look ready.
    """

    def still_drained() -> bool:
        status = session.store.read(keys.HOST_REQUEST_STATUS)
        return status is not None and status.drain_of(host) is not None

    deadline = time.monotonic() + ACKNOWLEDGE_TIMEOUT
    for drained in poll(still_drained):
        if not drained or time.monotonic() > deadline:
            break
    return next(poll(lambda: fetch_services_health(session)))


def wait_until_empty(session: Session, host: str, report: Callable[[str], None]) -> DrainedHost:
    """Wait until the host is empty or its remaining instances cannot move, calling `report` on each change.

    Raises:
        RefusedError: No primary acknowledges the drain, placement is paused, or the drain was cancelled.
    """
    started_at, reported, changed_at = time.monotonic(), "", time.monotonic()
    polls = poll(lambda: fetch_services_health(session), quick=True)
    while True:
        health = next(polls)
        state = drain_state(health, host)
        if state is None:
            raise RefusedError(
                Refusal.CONCURRENT_CHANGE,
                f"{host} is no longer drained: another command cancelled the drain",
                f"inv host.drain {host}",
            )
        if paused := health.paused.get("all") or health.paused.get(host):
            message = f"{host} will be drained when placement resumes: {paused}"
            raise RefusedError(
                Refusal.PLACEMENT_PAUSED,
                message,
                f"inv resume{'' if 'all' in health.paused else f' --host {host}'}; then run the command again",
            )
        if not state.acknowledged and time.monotonic() - started_at > ACKNOWLEDGE_TIMEOUT:
            if health.primary is None:
                message = f"{host} is marked for draining, but there is no primary"
                raise RefusedError(
                    Refusal.NO_PRIMARY, message, "inv status; the drain starts automatically once there is a primary"
                )
            undrain_host(session, host)  # otherwise the drain would start unattended once the primary recovers
            message = f"the primary, {health.primary}, did not acknowledge the drain"
            raise RefusedError(Refusal.NO_PRIMARY, message, "inv doctor; then run the command again")
        text = ", ".join(f"{service.name} ({service.reason})" for service in state.remaining) if state.acknowledged else ""
        if text != reported:
            reported, changed_at = text, time.monotonic()
            if text:
                report(text)
        if state.is_empty or (state.is_finished and time.monotonic() - changed_at > STABLE_PERIOD):
            return state


def hand_over_primary(session: Session, host: str) -> str:
    """If the host is the primary, promote another manager. Return why that failed, or "" on success or if not needed."""
    health = fetch_services_health(session)
    if health.primary != host:
        return ""
    drained = {state.host for state in health.drained}
    others = [h.name for h in session.cluster.hosts_with_role("manager") if h.name != host and h.name not in drained]
    reason = "no other undrained manager exists"
    for name in others:
        try:
            epoch, seconds = promote_manager(session, name)
        except (RefusedError, HostError) as error:
            reason = error.first_line
        else:
            session.report(f"{name} is now the primary, epoch {epoch} ({seconds:.1f} s)")
            return ""
    return f"it is still the primary: {reason}"


def evacuate(session: Session, host: Host) -> tuple[DrainedHost, str]:
    """Hand over the primary role, and wait until the drained host is empty and, with `dns`, gets no new users.

    Returns:
        The final drain state, and why the host is still the primary ("" if it is not).
    """
    primary = hand_over_primary(session, host.name) if host.has_role("manager") else ""
    state = wait_until_empty(session, host.name, lambda text: print_message(f"{host.name}: remaining: {text}"))
    if (dns := session.cluster.dns) and host.has_role("loadbalancer") and not state.remaining:
        wait_until_withdrawn(
            poll_services(session), [host.name], dns.ttl, print_message, allow_downtime=state.allow_downtime
        )
    return state, primary


def require_host(cluster: Cluster, name: str) -> Host:
    """Return the host with this name. Raises InputError if it is not in hosts.yml."""
    names = [host.name for host in cluster.hosts]
    if name not in names:
        suggestion = did_you_mean(name, names)
        raise InputError(
            [f"{name} is not in {cluster.source.name}" + (f"; {suggestion}" if suggestion else "")],
            f"hosts: {', '.join(names)}",
        )
    return cluster.host(name)


def pause_placement(session: Session, target: str, seconds: float, reason: str) -> str:
    """Pause placement on `target`, a host name or `all`, and return the description of the acknowledged pause.

    Raises:
        RefusedError: No primary acknowledged the pause, so it was withdrawn.
    """
    started_at = fetch_manager_time(session.managers)
    operator = operator_name()
    value = Pause(since=round(started_at), until=round(started_at + seconds), requested_by=operator, reason=reason)
    previous = fetch_services_health(session).paused.get(target)
    session.store.put(keys.PAUSES.of(target), value)
    for _ in Attempts(ACKNOWLEDGE_TIMEOUT, 0.3):
        health = fetch_services_health(session)
        if target in health.paused and health.paused[target] != previous:
            return health.paused[target]
    resume_placement(session, target)
    cause = f"the primary, {health.primary}, does not respond" if health.primary else "there is no primary"
    raise RefusedError(Refusal.TIMED_OUT, f"nothing was paused: {cause}", "inv status")


def resume_placement(session: Session, target: str) -> None:
    """End the pause of a host, or of the whole cluster if `target` is `keys.ALL_HOSTS`."""
    session.store.delete(keys.PAUSES.of(target))


@contextmanager
def hold_placement(session: Session, seconds: float, reason: str) -> Iterator[Callable[[], None]]:
    """Pause placement on the whole cluster during the block, then restore the operator's own pause, if any.

    Yields a function that extends the pause to `seconds` from now. The pause expires automatically if the command is killed.
    The next run recognizes it by `reason` and takes it over.

    Raises:
        RefusedError: No primary acknowledged the pause.
    """
    key = keys.PAUSES.of(keys.ALL_HOSTS)
    store = session.store
    displaced: Pause | None = None

    def extend() -> None:
        nonlocal displaced
        current, now = store.read(key), round(fetch_manager_time(session.managers))
        if current and current.reason != reason:
            if current.until >= now + seconds:
                return
            displaced = current
        store.put(key, Pause(since=now, until=now + seconds, requested_by=operator_name(), reason=reason))

    try:
        extend()
        if not any(keys.ALL_HOSTS in fetch_services_health(session).paused for _ in Attempts(ACKNOWLEDGE_TIMEOUT, 0.3)):
            raise RefusedError(Refusal.TIMED_OUT, "no primary acknowledged the pause of placement", "inv status")
        yield extend
    finally:
        try:
            if (held := store.read(key)) and held.reason == reason:
                if displaced:
                    store.put(key, displaced)
                else:
                    resume_placement(session, keys.ALL_HOSTS)
        except HostError as error:  # must not hide the error that ended the block
            print_message(
                f"warning: the pause could not be ended ({error.first_line}): wait for it to expire, or run inv resume"
            )


def fetch_manager_time(managers: list[Remote]) -> float:
    """Return the Unix time on the first reachable manager. The primary runs on one; the operator's clock may be wrong."""
    for remote in managers:
        try:
            return float(remote.run(["date", "+%s"], repeat=True).stdout)
        except HostError, ValueError:
            continue
    raise HostError("cluster", "no manager is reachable", "inv status")
