"""Take notifications from the outbox and send them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..common.consul import Consul, ConsulError, encode_value
from ..common.notify import log
from ..common.runtime import Event, Thread, now, wall_time
from ..protocol import keys
from ..protocol.alerts import Notification
from ..protocol.codec import to_data
from ..protocol.view import KvView
from . import outbox, sender

HEARTBEAT = "heartbeat"  # the ID and the channel name of the message that pings the heartbeat URL
MAX_OUTBOX_AGE = 10.0  # seconds; after a longer gap in outbox updates, the other senders' timeouts restart


def deliver(program: Sequence[str], settings: Mapping[str, Any], message: Notification) -> dict[str, str]:
    """Send `message` to its pending channels, within `sender.TIMEOUT` seconds.

    Returns:
        The error for each channel, which is empty if the channel accepted the message.
    """
    channels = settings["channels"]
    if message.pending_channels == (HEARTBEAT,):
        results = sender.run(program, "call", {HEARTBEAT: {"to": {"url": settings["heartbeat"]}}})
    else:
        common = {"message": to_data(message), "secrets": settings.get("secrets", ())}
        jobs = {name: {"kind": name, "to": channels[name], **common} for name in message.pending_channels}
        results = sender.run(program, "send", jobs) if jobs else {}
    for name, result in results.items():
        if result:
            log(f"{message.title}: {name}: {result}")
    return {name: sender.parse_error(result) for name, result in results.items()}


class Dispatcher(Thread):
    """A thread that sends the outbox messages for which it is this host's turn."""

    def __init__(self, consul: Consul, settings: Mapping[str, Any], program: Sequence[str]) -> None:
        super().__init__(name="dispatcher", daemon=True)
        self._consul, self._settings, self._program = consul.clone(), settings, program
        self._values = KvView()
        self._unchanged_since: dict[str, tuple[int, float]] = {}  # key -> (ModifyIndex, when it was first seen)
        self._updated_at, self._connected_since = float("-inf"), 0.0
        self._backlog: set[tuple[str, int]] = set()  # (key, ModifyIndex) of the messages at `_connected_since`
        self._outcomes: dict[str, Notification] = {}  # results of attempts that are not yet written to Consul
        self._updated = Event()

    def update(self, values: KvView) -> None:
        """Pass a current view of the outbox to the thread, without blocking."""
        if now() - self._updated_at > MAX_OUTBOX_AGE:  # during an outage, other hosts could not record their attempts
            self._connected_since = now()
            self._backlog = {(key, values.index(key)) for key in values.keys_of(keys.ALERT_OUTBOX).values()}
        self._updated_at, self._values = now(), values
        self._updated.set()

    def run(self) -> None:
        while True:
            self._updated.wait()
            self._updated.clear()
            self.tick()

    def tick(self) -> None:
        """Send at most one message from the last `update`, if it is this host's turn."""
        values, at = self._values, now()
        queued = values.keys_of(keys.ALERT_OUTBOX).values()
        indexes: dict[str, int] = {key: values.index(key) for key in queued}
        self._unchanged_since = {
            k: s if (s := self._unchanged_since.get(k, (0, at)))[0] == i else (i, at) for k, i in indexes.items()
        }
        messages = {key: message for key in queued if (message := values.get(key))}
        pending = [
            (key, indexes[key], message) for key, message in messages.items() if outbox.is_pending(message, wall_time())
        ]
        blocked = {key: outbox.blocked_channels(message, (item[2] for item in pending)) for key, _, message in pending}
        due = [item for item in pending if self._is_due(item[0], item[2], blocked[item[0]])]
        if due:  # only one per tick, because the others may change while it is being sent
            key, index, message = min(due, key=lambda item: (item[0] not in self._outcomes, *outbox.priority(item[2])))
            self._send(key, index, message, blocked[key])

    def _is_due(self, key: str, message: Notification, blocked: set[str]) -> bool:
        # Only managers hold the heartbeat URL, and only they can write this key. Any host can write the other keys.
        if message.pending_channels == (HEARTBEAT,) and not (
            key == keys.ALERT_HEARTBEAT and self._settings.get("heartbeat")
        ):
            return False
        if blocked.issuperset(message.pending_channels) and key not in self._outcomes:
            return False
        index, seen_at = self._unchanged_since[key]
        unchanged_for = now() - max(seen_at, self._connected_since)
        # A corrected credential restarts the agent, which must not restart the wait for the next round.
        retry_now = (key, index) in self._backlog
        return outbox.is_my_turn(
            message, self._settings["host"], self._settings["order"], unchanged_for, retry_now=retry_now
        )

    def _send(self, key: str, index: int, message: Notification, blocked: set[str]) -> None:
        host = self._settings["host"]
        try:
            if key not in self._outcomes or message.current_sender != host:
                if message.pending_channels != (HEARTBEAT,):
                    message = outbox.retarget(message, list(self._settings["channels"]))
                claimed = outbox.claim(message, host, self._settings["order"])
                index = self._write(key, index, claimed)
                unblocked = [channel for channel in claimed.pending_channels if channel not in blocked]
                errors = deliver(self._program, self._settings, replace(claimed, pending_channels=tuple(unblocked)))
                errors |= dict.fromkeys(blocked, "waiting for an earlier message")
                self._outcomes[key] = outbox.record_attempt(claimed, host, errors, wall_time())
            self._write(key, index, self._outcomes[key])
            del self._outcomes[key]
        except ConsulError as error:
            if error.code != 409:  # 409: another host has claimed the message
                log(f"{message.title}: failed to record the delivery status in Consul: {error}")

    def _write(self, key: str, index: int, message: Notification) -> int:
        operation = {"Verb": "cas", "Key": key, "Value": encode_value(to_data(message)), "Index": index}
        return self._consul.transact([operation])
