"""Extend paramiko's transport to preserve the order of channel messages.

paramiko builds a message while holding the channel's lock, but sends it after releasing the lock. A CLOSE from another
thread, or paramiko's reply to the host's CLOSE, can therefore overtake pending data or EOF. sshd then drops the whole
connection with "ieof packet referred to nonexistent channel". These subclasses send nothing on a channel after CLOSE.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from threading import Lock
from typing import Any, cast

from paramiko import Channel, Message, Transport

_REQUEST_TIMEOUT = 15.0  # seconds for the host to acknowledge a channel request, such as running a command
# Seconds between an idle transport thread's checks for shutdown. With 1,000 open connections, paramiko's default of 0.1 s
# accounts for half of the total work.
_IDLE_POLL_INTERVAL = 1.0


class OrderedChannel(Channel):
    """A channel that defers CLOSE while sends are in progress. The last sender then sends it."""

    _order_lock: Lock
    _sends_in_progress: int
    _deferred_close: list[Message]

    @classmethod
    def adopt(cls, channel: Channel) -> OrderedChannel:
        """Convert an open channel to this class, because paramiko has no hook for choosing the channel class."""
        channel.__class__ = cls
        adopted = cast("OrderedChannel", channel)
        adopted._order_lock, adopted._sends_in_progress, adopted._deferred_close = Lock(), 0, []
        return adopted

    def _send(self, s: bytes, m: Message) -> int:
        with _SendInProgress(self):
            size: int = super()._send(s, m)  # type: ignore[misc]  # the type stubs omit private methods
            return size

    def shutdown(self, how: int) -> None:
        with _SendInProgress(self):
            super().shutdown(how)

    def _wait_for_event(self) -> None:
        if not self.event.wait(_REQUEST_TIMEOUT):  # paramiko would wait forever
            raise TimeoutError("a request on an open channel timed out")
        super()._wait_for_event()  # type: ignore[misc]

    def _close_internal(self) -> tuple[Message | None, Message | None]:
        messages: tuple[Message | None, Message | None] = super()._close_internal()  # type: ignore[misc]
        with self._order_lock:
            if not self._sends_in_progress:
                return messages
            self._deferred_close += [m for m in messages if m is not None]
        return None, None


class _SendInProgress:
    """A context manager that spans building a message and sending it."""

    def __init__(self, channel: OrderedChannel) -> None:
        self._channel = channel

    def __enter__(self) -> None:
        with self._channel._order_lock:
            self._channel._sends_in_progress += 1

    def __exit__(self, *_: object) -> None:
        channel = self._channel
        with channel._order_lock:
            channel._sends_in_progress -= 1
            messages: list[Message] = [] if channel._sends_in_progress else channel._deferred_close
            if messages:
                channel._deferred_close = []
        transport: Any = channel.transport
        for message in messages:
            transport._send_user_message(message)


class OrderedTransport(Transport):
    """A transport that opens OrderedChannels. It prefers AES-GCM, which needs no separate MAC and is 20% faster."""

    certificates_first = False  # a server offers its certificate only if the client prefers it to the plain key

    def __init__(self, sock: Any, **settings: Any) -> None:
        super().__init__(sock, **settings)
        options = self.get_security_options()
        options.ciphers = sorted(options.ciphers, key=lambda name: "gcm" not in name)
        self.sock.settimeout(_IDLE_POLL_INTERVAL)
        if isinstance(sock, socket.socket) and sock.family != socket.AF_UNIX:
            # A request is several small messages. Nagle's algorithm would hold the second until sshd's delayed ACK (40 ms).
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @property
    def preferred_keys(self) -> list[str]:
        return sorted(super().preferred_keys, key=lambda kind: ("-cert-" in kind) != self.certificates_first)

    def stop_thread(self) -> None:
        self.active = False
        if isinstance(self.sock, socket.socket):  # wake the thread now, instead of after _IDLE_POLL_INTERVAL
            with suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)
        super().stop_thread()

    def open_channel(self, *args: Any, **kwargs: Any) -> OrderedChannel:
        return OrderedChannel.adopt(super().open_channel(*args, **kwargs))
