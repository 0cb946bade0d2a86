"""Read alerts, manage silences and send test notifications through Consul."""

from __future__ import annotations

import secrets
import time

from nexus_agents.protocol import alerts, keys
from nexus_agents.protocol.view import KvView

from ...common.errors import RefusedError
from ...common.operator_name import operator_name
from ...common.refusals import Refusal
from ...health.queries import fetch_services_health
from ...operations.hosts.drain import fetch_manager_time
from ...session.consul_client.api import Consul
from ...session.consul_client.kv import KvStore
from ...session.context import Session
from .model import AlertState, Notification, Silence, build_test_notification, parse_alert_state

_PICKUP_TIMEOUT = 20.0  # seconds to wait for an agent to start sending
_DELIVERY_TIMEOUT = 120.0  # seconds to wait while the hosts try in turn
_POLL_INTERVAL = 0.5


def read_alert_state(session: Session) -> AlertState:
    """Read the incidents, notifications and silences. Raises HostError if no manager responds."""
    now = fetch_manager_time(session.managers)
    return session.query(lambda consul: parse_alert_state(_read_alert_keys(consul), now))


def read_notifications(consul: Consul) -> tuple[Notification, ...]:
    """Return the notifications in the outbox, newest first. Raises HostError if Consul does not respond."""
    return parse_alert_state(_read_alert_keys(consul), time.time()).sent


def read_suppressions(session: Session) -> dict[str, str]:
    """Return the maintenance reason for each host whose alerts are suppressed. The key `all` means the whole cluster."""
    health = fetch_services_health(session)
    paused = {scope: text if scope == "all" else f"{scope}: {text}" for scope, text in health.paused.items()}
    return {**paused, **{host.host: host.text for host in health.drained}}


def _read_alert_keys(consul: Consul) -> KvView:
    return KvStore(consul).get_prefix(keys.ALERTS)


def add_silence(session: Session, seconds: float, reason: str, rule: str, host: str) -> None:
    """Silence alerts, replacing any silence for the same rule and host. An empty `rule` or `host` matches all."""
    now = round(fetch_manager_time(session.managers))
    value = alerts.Silence(
        since=now, until=now + round(seconds), requested_by=operator_name(), reason=reason, rule=rule, host=host
    )
    session.store.put(_silence_key(rule, host), value)


def remove_silence(session: Session, rule: str, host: str) -> tuple[bool, tuple[Silence, ...]]:
    """Remove a silence. Return whether it existed, and the remaining silences."""
    before = read_alert_state(session).silences
    session.store.delete(_silence_key(rule, host))
    remaining = tuple(silence for silence in before if f"{keys.SILENCES}{silence.name}" != _silence_key(rule, host))
    return remaining != before, remaining


def _silence_key(rule: str, host: str) -> str:
    return f"{keys.SILENCES}{rule or 'all'}.{host or 'all'}"


def send_test_notification(session: Session, host: str) -> Notification:
    """Send a test notification on all channels and wait for the result.

    Args:
        host: The host that must send it, or an empty string for any host.

    Raises:
        RefusedError: No agent picked up the notification. It has been removed from the outbox.
    """
    cluster = session.cluster
    before = read_alert_state(session)
    first_sender = host or before.evaluator or cluster.hosts_with_role("manager")[0].name
    channels = cluster.alerts.channels if cluster.alerts else ()
    message = build_test_notification(
        cluster.name, channels, first_sender, host, operator_name(), round(fetch_manager_time(session.managers), 1)
    )
    key = f"{keys.ALERT_OUTBOX}{message.at:.0f}-test-{secrets.token_hex(4)}"  # two tests can start in the same second
    session.store.put(key, message)
    started, failed = time.monotonic(), dict[str, str]()
    while True:
        sent = next((m for m in read_alert_state(session).sent if f"{keys.ALERT_OUTBOX}{m.id}" == key), None)
        for name, reason in sent.failed.items() if sent else ():
            if failed.get(name) != reason:
                session.report(f"{name} failed to send: {reason}")
                failed[name] = reason
        waited = time.monotonic() - started
        senders = {host} if host else {h.name for h in cluster.hosts}
        if sent and (not sent.pending_channels or senders <= sent.failed.keys() or waited > _DELIVERY_TIMEOUT):
            return sent
        if waited > _PICKUP_TIMEOUT and not (sent and (sent.sent or sent.failed)):
            session.store.delete(key)
            subject = f"the alert agent on {host} did not pick up" if host else "no alert agent picked up"
            raise RefusedError(Refusal.TIMED_OUT, f"{subject} the notification", "inv status; inv deploy --hosts all")
        time.sleep(_POLL_INTERVAL)
