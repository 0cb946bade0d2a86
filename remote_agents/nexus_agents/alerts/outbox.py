"""The queue of outgoing notifications, and which host sends each one.

The messages are stored under `keys.ALERT_OUTBOX`. Before a host sends one, it claims it with a check-and-set write, so
only one host sends it. If that host stops responding or cannot reach the receiver, the next host takes over.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ..protocol.alerts import Notification, NotificationState

SENDER_TIMEOUT = 20.0  # seconds until the next host takes over; longer than an attempt (`sender.TIMEOUT`)
RETRY_ROUND_DELAY = 300.0  # seconds from the last host's failure to the next round of attempts
MESSAGE_TTL, TEST_MESSAGE_TTL = 86400.0, 180.0  # seconds until an unsent message or test message expires
STUCK_AFTER = 180.0  # seconds; the heartbeat stops while a message has been undelivered for longer
MAX_MESSAGES = 50  # number of messages to retain


def new_message(message: Notification, channels: Sequence[str], first_sender: str, now: float) -> Notification:
    """Return `message` ready for the outbox, addressed to `channels`. The host `first_sender` tries first."""
    return replace(message, at=round(now, 1), pending_channels=tuple(sorted(channels)), first_sender=first_sender)


def is_pending(message: Notification, now: float) -> bool:
    """Return whether the message still has channels to be sent to and has not expired."""
    limit = TEST_MESSAGE_TTL if message.state is NotificationState.TEST else MESSAGE_TTL
    return message.done_at is None and bool(message.pending_channels) and now - message.at < limit


def is_my_turn(
    message: Notification, host: str, order: Sequence[str], unchanged_for: float, *, retry_now: bool = False
) -> bool:
    """Return whether `host` may send the message now.

    Args:
        order: All hosts that can send.
        unchanged_for: Seconds since the message was last written.
        retry_now: Skip the delay between rounds. The hosts still take turns.
    """
    if message.only_sender:
        return message.only_sender == host and host not in message.failed
    hosts = _sender_order(message, order)
    waiting = [name for name in hosts if name not in message.failed]
    if not waiting:  # every host has failed, so the receiver may be down
        waiting, unchanged_for = hosts, unchanged_for - (0 if retry_now else RETRY_ROUND_DELAY)
    return host in waiting and unchanged_for >= SENDER_TIMEOUT * waiting.index(host)


def _sender_order(message: Notification, order: Sequence[str]) -> list[str]:
    return [message.first_sender, *(name for name in order if name != message.first_sender)]


def priority(message: Notification) -> tuple[bool, float]:
    """Return the sort key for sending: untried messages first, then the newest.

    Retries come last because every attempt to reach a dead receiver takes a long time to fail.
    """
    return bool(message.failed), -message.at


def blocked_channels(message: Notification, others: Iterable[Notification]) -> set[str]:
    """Return the channels on which an earlier message about one of the same incidents is still pending.

    The first attempt at an urgent message is never blocked, because a receiver may reject the earlier one permanently.

    Args:
        others: All pending messages.
    """
    if message.urgent and not message.failed:
        return set()
    condition_ids = set(message.condition_ids)
    earlier = (other for other in others if other.at < message.at and condition_ids.intersection(other.condition_ids))
    return {channel for other in earlier for channel in other.pending_channels}


def retarget(message: Notification, channels: Sequence[str]) -> Notification:
    """Drop the channels that are no longer configured. If none remains and nothing was sent, use all current channels."""
    remaining = [channel for channel in message.pending_channels if channel in channels]
    return replace(message, pending_channels=tuple(remaining or ([] if message.sent else sorted(channels))))


def claim(message: Notification, host: str, order: Sequence[str]) -> Notification:
    """Return the message with `host` as its sender. Earlier hosts that missed their turn are recorded as unreachable."""
    failed = dict(message.failed)
    hosts = _sender_order(message, order)
    if not message.only_sender and all(name in failed for name in hosts):
        failed = {}
    skipped = [] if message.only_sender else hosts[: hosts.index(host)]
    unreachable = {name: {"": "is unreachable"} for name in skipped if name not in failed}
    return replace(message, current_sender=host, failed={**failed, **unreachable})


def record_attempt(message: Notification, host: str, errors: Mapping[str, str], now: float) -> Notification:
    """Return the message after an attempt by `host`. `errors` has each channel's error, which is empty on success."""
    delivered = {channel: host for channel in message.pending_channels if not errors.get(channel)}
    remaining = [channel for channel in message.pending_channels if channel not in delivered]
    failed = {**message.failed, host: {channel: errors[channel] for channel in remaining}} if remaining else message.failed
    return replace(
        message,
        pending_channels=tuple(remaining),
        sent={**message.sent, **delivered},
        failed=failed,
        current_sender=None,
        done_at=None if remaining else round(now, 1),
    )


def is_stuck(messages: Sequence[Notification], now: float) -> bool:
    """Return whether an alert has not been delivered to any channel.

    An expired alert counts until a later message is delivered, even a test message.
    """
    last_delivered_at = max((m.at for m in messages if m.sent), default=0.0)
    undelivered = (m for m in messages if not m.sent and m.state is not NotificationState.TEST and now - m.at > STUCK_AFTER)
    return any(is_pending(m, now) or m.at > last_delivered_at for m in undelivered)


def expired_keys(messages: Mapping[str, Notification], now: float) -> list[str]:
    """Return the keys to delete: those beyond the newest `MAX_MESSAGES` that are no longer pending."""
    newest = sorted(messages, key=lambda key: messages[key].at, reverse=True)
    return [key for key in newest[MAX_MESSAGES:] if not is_pending(messages[key], now)]
