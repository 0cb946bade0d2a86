"""The connection from the active host to its standby. Methods raise OSError.

The active host sends a `Request`, and the standby answers with a `Reply`; each is a line of JSON. A request with a snapshot
is followed by the output of `btrfs send`, in chunks that start with their length. An empty chunk ends the stream.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from ..common.packet_mark import connect_as_agent
from ..protocol.codec import ProtocolError, decode, encode, short_text, wire
from ..protocol.failover import LeaseRequest
from ..protocol.standby import STANDBY_PORT, Snapshot, StandbyRecord

T = TypeVar("T")
CHUNK_SIZE = 1 << 18  # bytes at most
TIMEOUT = 300.0  # seconds for one read or write; a standby with a slow disk can need minutes to sync
_CONNECT_TIMEOUT = 4.0  # seconds
_LENGTH = struct.Struct("!I")
_MAX_LINE = 4096  # bytes
_UNREACHABLE_AFTER = 30_000  # milliseconds
_TCP_INFO = struct.Struct("2xBB52xI")  # tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv of Linux's struct tcp_info
# An idle connection to a host that has lost power fails after 30 s. For a busy one, see `Channel.is_unreachable`.
# TCP_USER_TIMEOUT would cover both, but it also ends the connection to a host that is only slow to read.
_TCP_OPTIONS = {
    socket.TCP_NODELAY: 1,
    socket.TCP_KEEPIDLE: 10,
    socket.TCP_KEEPINTVL: 5,
    socket.TCP_KEEPCNT: 4,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A request that the standby report which copy it has.

    With `snapshot`, the standby first receives that snapshot. With `lease`, the standby also confirms that lease.
    `is_full` says that the snapshot's stream reuses nothing of the standby's copy. `intact_for` is the time
    since the active host's cutoff, in seconds, which the standby inherits in a planned move.
    """

    app: str
    generation: int
    snapshot: Snapshot | None = None
    lease: LeaseRequest | None = None
    is_full: bool = False
    intact_for: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """The standby's reply. `copy` is complete and synced to disk. After an `error`, the standby closes the connection."""

    copy: Snapshot | None = None
    error: str = field(default="", metadata=wire(clean=short_text))
    is_confirmed: bool = False
    is_bad_stream: bool = False  # btrfs rejected the stream for another reason than a lack of space
    is_damaged: bool = False  # the standby needs a full stream
    stream_version: int = 1  # the newest format of `btrfs send` that the standby can read


class Channel:
    """One end of a connection."""

    def __init__(self, connection: socket.socket, timeout: float = TIMEOUT) -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _TCP_OPTIONS.items():
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
        connection.settimeout(timeout)
        self._connection, self._reader = connection, connection.makefile("rb")

    def send(self, message: Request | Reply) -> None:
        self._connection.sendall(encode(message) + b"\n")

    def receive(self, message_type: type[T]) -> T:
        """Read one message. Raises ConnectionResetError if the other host has closed the connection."""
        if not (line := self._reader.readline(_MAX_LINE)):
            raise ConnectionResetError("the other host has closed the connection")
        try:
            return decode(message_type, line)
        except ProtocolError as error:
            raise OSError(f"invalid message: {error}") from error

    def send_chunk(self, chunk: bytes) -> None:
        self._connection.sendall(_LENGTH.pack(len(chunk)) + chunk)

    def receive_chunks(self) -> Iterator[bytes]:
        """Yield the chunks of a stream, until the empty chunk that ends it."""
        while length := _LENGTH.unpack(self._read(_LENGTH.size))[0]:
            if length > CHUNK_SIZE:
                raise OSError("invalid chunk")
            yield self._read(length)

    def is_unreachable(self) -> bool:
        """Return whether the other host's kernel has not acknowledged anything for 30 s, despite retries."""
        info = self._connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmits, probes, silent_for = _TCP_INFO.unpack(info)
        return bool(max(retransmits, probes) > 1 and silent_for >= _UNREACHABLE_AFTER)

    def interrupt(self) -> None:
        """Shut down the connection, so that a read or write in another thread fails."""
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._reader.close()
        self._connection.close()

    def _read(self, size: int) -> bytes:
        if len(data := self._reader.read(size)) < size:
            raise ConnectionResetError("the other host has closed the connection")
        return data


def connect(record: StandbyRecord, port: int = STANDBY_PORT, timeout: float = TIMEOUT) -> Channel:
    """Connect from the active host to the standby. `timeout` applies to each read or write, in seconds."""
    connection = socket.socket()
    try:
        connection.bind((record.addresses[record.active], 0))
        connect_as_agent(connection, (record.addresses[record.standby], port), min(timeout, _CONNECT_TIMEOUT))
    except OSError as error:
        connection.close()
        raise OSError(f"cannot connect to it ({error.strerror or error})") from error
    return Channel(connection, timeout)
