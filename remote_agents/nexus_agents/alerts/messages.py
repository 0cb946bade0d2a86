"""Format the title and text of a notification."""

from __future__ import annotations

from ..common.runtime import format_utc
from ..protocol.alerts import Incident, Notification, NotificationState
from ..protocol.applications import DEFAULT_APP
from ..protocol.timing import format_duration
from . import incidents

MAX_TEXT = 3500  # characters; Telegram's limit is 4096


def format_message(cluster: str, due: incidents.DueIncidents, host: str, now: float) -> Notification:
    """Build the channel-independent notification for the incidents in `due`. `host` is the host that creates it."""
    reported = (*due.new, *due.resolved, *due.ongoing)
    headline = _format_resolved(due.resolved[0]) if due.resolved and not due.new else reported[0].condition.text
    more = f", and {len(reported) - 1} more" if len(reported) > 1 else ""
    parts = [_format_firing(incident) for incident in due.new]
    parts += [
        f"Resolved: {_format_resolved(i)}. It lasted {format_duration((i.cleared_at or now) - i.since)}."
        for i in due.resolved
    ]
    parts += [f"Still firing after {format_duration(now - i.since)}: {_format_firing(i)}" for i in due.ongoing]
    state = NotificationState.FIRING if due.new or due.ongoing else NotificationState.RESOLVED
    text = "\n\n".join(parts)
    text = text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}…\nFull list: nexus alerts.list"
    urgent = any(i.condition.urgent for i in due.new)
    title = " ".join(f"{cluster}: {headline}{more}".split())[:200]  # an email subject must be a single line
    return Notification(
        title=_replace_surrogates(title),
        text=_replace_surrogates(text),
        state=state,
        urgent=urgent,
        cluster=cluster,
        created_by=host,
        condition_ids=tuple(i.condition.id for i in reported),
        apps=tuple(sorted({i.condition.app for i in reported} - {""})),
        at=now,
        pending_channels=(),
        first_sender=host,
    )


def _replace_surrogates(text: str) -> str:
    """Replace lone surrogates. JSON allows them but they cannot be sent, so one host's text could block all alerts."""
    return text.encode("utf-8", "replace").decode()


def _format_firing(incident: Incident) -> str:
    condition = incident.condition
    lines = [f"{condition.text}. Since {format_utc(incident.since)}."]
    lines += [f"Application: {condition.app}"] if condition.app not in ("", DEFAULT_APP) else []
    lines += [f"Impact: {condition.action}"] if condition.action else []
    lines += [f"Next: {condition.next_command}"] if condition.next_command else []
    return "\n".join(lines)


def _format_resolved(incident: Incident) -> str:
    condition = incident.condition
    text = condition.resolved_text or f"no longer applies: {condition.text}"
    if incident.notified_at is None and condition.resolved_text:  # the incident itself was never reported
        return f"{text} (previously, since {format_utc(incident.since)}: {condition.text})"
    return text


def single_line(text: str, max_length: int = 300) -> str:
    """Collapse untrusted text from the KV store into one line of at most `max_length` characters."""
    return " ".join(text.split())[:max_length]
