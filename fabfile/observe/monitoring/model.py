"""Incidents, notifications and silences, parsed from Consul's KV store."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from nexus_agents.protocol import alerts, keys
from nexus_agents.protocol.view import KvView

from ...common.formatting import sanitize_line

_STALE_AFTER = 60.0  # seconds; the evaluator writes every few seconds, and another manager takes over within 20
OVERDUE_AFTER = 180.0  # seconds until an undelivered notification is overdue
ABANDONED_AFTER = 86_400.0  # seconds until the agents stop trying to deliver it


@dataclass(frozen=True, slots=True)
class Incident:
    """An open alert.

    Attributes:
        since: When the problem started, in Unix seconds.
        notified_at: When the notification was sent, in Unix seconds, or None if it has not been sent yet.
        app: The application, if the alert is about a service or a volume.
    """

    rule: str
    host: str
    text: str
    since: float
    notified_at: float | None
    app: str = ""


@dataclass(frozen=True, slots=True)
class Notification:
    """A notification and its delivery status.

    Attributes:
        sent: The host that delivered it, by channel.
        pending_channels: The channels on which delivery is still pending.
        failed: A one-line reason for each host that failed to send it.
    """

    id: str
    at: float
    title: str
    sent: Mapping[str, str]
    pending_channels: tuple[str, ...]
    failed: Mapping[str, str]

    def is_overdue(self, now: float, last_delivered_at: float) -> bool:
        """Return whether delivery is overdue. A test never is, because the operator already saw its result.

        An abandoned notification stays overdue until a later one is delivered, because the agents withhold the
        heartbeat for that long.

        Args:
            last_delivered_at: `at` of the newest notification that was delivered.
        """
        is_relevant = now - self.at < ABANDONED_AFTER or self.at > last_delivered_at
        return bool(self.pending_channels) and "-test-" not in self.id and now - self.at > OVERDUE_AFTER and is_relevant


@dataclass(frozen=True, slots=True)
class Silence:
    """A period in which alerts are not sent. An empty `rule` or `host` matches all."""

    name: str
    until: float
    reason: str
    requested_by: str
    rule: str
    host: str

    @property
    def scope(self) -> str:
        return (self.rule or "all alerts") + (f" on {self.host}" if self.host else "")


@dataclass(frozen=True, slots=True)
class AlertState:
    """The alert state of the cluster.

    Attributes:
        open: The open incidents, oldest first.
        sent: The notifications, newest first.
        silences: The silences that have not expired.
        evaluator: The manager that evaluates the alert rules.
        updated_at: The time of the last evaluation, in Unix seconds.
        stale: Whether that evaluation is stale by the managers' clock, in which case the incidents are stale too.
    """

    open: tuple[Incident, ...]
    sent: tuple[Notification, ...]
    silences: tuple[Silence, ...]
    evaluator: str
    updated_at: float
    stale: bool = False

    def json(self) -> dict[str, Any]:
        return asdict(self)


def parse_alert_state(values: KvView, now: float) -> AlertState:
    """Evaluate a view of `keys.ALERTS`. `now` is in Unix seconds."""
    state = values.get(keys.ALERT_STATE) or alerts.AlertState()
    incidents = [_parse_incident(incident) for incident in state.incidents.values() if not incident.cleared_at]
    messages = [
        _parse_notification(name, message)
        for name, message in values.all(keys.ALERT_OUTBOX).items()
        if keys.ALERT_OUTBOX.of(name) != keys.ALERT_HEARTBEAT
    ]
    silences = [_parse_silence(name, silence) for name, silence in values.all(keys.SILENCES).items()]
    return AlertState(
        tuple(sorted(incidents, key=lambda item: item.since)),
        tuple(sorted(messages, key=lambda item: -item.at)),
        tuple(sorted((s for s in silences if s.until > now), key=lambda item: item.until)),
        state.evaluator,
        float(state.updated_at),
        now - state.updated_at > _STALE_AFTER,
    )


def _parse_incident(incident: alerts.Incident) -> Incident:
    condition, notified_at = incident.condition, float(incident.notified_at or 0) or None
    return Incident(
        sanitize_line(condition.rule),
        sanitize_line(condition.host),
        sanitize_line(condition.text),
        float(incident.since),
        notified_at,
        sanitize_line(condition.app),
    )


def _parse_notification(name: str, message: alerts.Notification) -> Notification:
    failed = {sanitize_line(host): _format_failures(errors) for host, errors in message.failed.items()}
    return Notification(
        name, float(message.at), sanitize_line(message.title), message.sent, message.pending_channels, failed
    )


def _format_failures(errors: Mapping[str, str]) -> str:
    """Format errors by channel, such as `slack: 404 Not Found`. An error without a channel has no prefix."""
    return sanitize_line("; ".join(f"{channel}: {text}" if channel else text for channel, text in errors.items()))


def _parse_silence(name: str, silence: alerts.Silence) -> Silence:
    texts = (silence.reason, silence.requested_by, silence.rule or "", silence.host or "")
    return Silence(name, float(silence.until), *map(sanitize_line, texts))


def build_test_notification(
    cluster: str, channels: Iterable[str], first_sender: str, only_sender: str, requested_by: str, at: float
) -> alerts.Notification:
    """Build a test notification for the agents' outbox (see `nexus_agents/alerts/outbox.py`).

    Args:
        first_sender: The host that tries first.
        only_sender: The only host that may send it, or an empty string for any host.
        at: The creation time, in Unix seconds.
    """
    text = f"This is a test notification requested by {requested_by}. No action is needed."
    return alerts.Notification(
        id=f"test-{at:.0f}",
        title=f"{cluster}: test notification",
        text=text,
        state=alerts.NotificationState.TEST,
        cluster=cluster,
        created_by=first_sender,
        at=at,
        pending_channels=tuple(sorted(channels)),
        first_sender=first_sender,
        only_sender=only_sender or None,
    )
