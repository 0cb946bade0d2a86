"""Download from a peer, which may be compromised, within limits on time, memory and disk space.

`peer_server` describes the requests.
"""

from __future__ import annotations

import errno
import http.client
import shutil
import socket
import zlib
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ..common import runtime
from ..common.packet_mark import connect_as_agent
from ..protocol.delivery import Artifact
from ..protocol.peers import FetchError, Origin

CHUNK_SIZE = 1 << 17
STALL_SECONDS = 30.0
_CONNECT_SECONDS = 5.0
_TOTAL_SECONDS = 3600  # for one origin; no digest covers the size of a layer, so it could be endless
_MIN_BYTES_PER_SECOND = 10_000  # a slower transfer counts as stalled
_MIN_FREE_BYTES = 1 << 27  # left for Consul, the journal and the running services
_BUSY_DELAYS = (1, 2, 4, 8, 15)  # seconds; systemd closes the connections that exceed the origin's limit
_MAX_REASON_BYTES = 200
# These detect a host that dies while it prepares an image in about 20 seconds.
_KEEPALIVE = {socket.TCP_KEEPIDLE: 5, socket.TCP_KEEPINTVL: 3, socket.TCP_KEEPCNT: 5}


class PeerError(Exception):
    """The origin did not provide the artifact."""

    def __init__(self, error: FetchError, detail: str) -> None:
        super().__init__(detail)
        self.error = error


def artifact_url(artifact: Artifact) -> str:
    """Return the path below which a peer serves the parts of an artifact."""
    return f"/v1/{artifact.kind}/{quote(artifact.name)}"


def reserve_space(size: int) -> None:
    """Make `require_space` leave at least this many bytes free, for the rest of this process."""
    global _MIN_FREE_BYTES
    _MIN_FREE_BYTES = max(_MIN_FREE_BYTES, size)


def require_space(directory: Path, size: int) -> None:
    """Raise OSError with ENOSPC if `size` more bytes would leave the file system almost full."""
    if (free := shutil.disk_usage(directory).free) < size + _MIN_FREE_BYTES:
        needed = (size + _MIN_FREE_BYTES >> 20) + 1
        raise OSError(errno.ENOSPC, f"not enough disk space in {directory}: {free >> 20} MiB free, {needed} MiB needed")


class _MeteredSocket(socket.socket):
    """Enforces the limits below http.client, which would read headers and trailers for as long as they arrive.

    Attributes:
        seconds: The remaining time to wait. Received data restores it, up to `stall_seconds`.
        allowance: The remaining bytes for the current call of http.client.
    """

    seconds = stall_seconds = 0.0
    allowance = 0

    def recv_into(self, *args: Any, **kwargs: Any) -> int:
        if self.allowance <= 0:
            raise http.client.HTTPException("invalid response")
        if self.seconds <= 0:
            raise TimeoutError("timed out")
        self.settimeout(self.seconds)
        started = runtime.now()
        count = super().recv_into(*args, **kwargs)
        self.seconds = min(self.seconds - (runtime.now() - started) + count / _MIN_BYTES_PER_SECOND, self.stall_seconds)
        self.allowance -= count
        return count


class Peer:
    """A connection to an origin for one artifact. `on_progress` is called with the total of `received` bytes.

    Its methods raise PeerError if the transfer fails, and ValueError or zlib.error if the data is invalid.
    """

    def __init__(self, origin: Origin, artifact: Artifact, on_progress: Callable[[int], None], stall_seconds: float) -> None:
        self._origin, self._artifact, self._on_progress, self._stall_seconds = origin, artifact, on_progress, stall_seconds
        self._connection = http.client.HTTPConnection(origin.address, origin.port)
        self._deadline = runtime.now() + _TOTAL_SECONDS
        self.received = 0

    def close(self) -> None:
        self._connection.close()

    def read(self, part: str, limit: int, extra_seconds: float = 0) -> bytes:
        """Return a part of at most `limit` bytes. The origin gets `extra_seconds` to prepare it."""
        return b"".join(decompress(self.stream(part, extra_seconds=extra_seconds), limit))

    def stream(self, part: str, body: bytes = b"", extra_seconds: float = 0) -> Iterator[bytes]:
        """Yield a part as it is sent, compressed. The caller must limit its size."""
        try:
            with self._request_with_retries(part, body, extra_seconds) as response:
                if response.status == HTTPStatus.FORBIDDEN:
                    raise PeerError(FetchError.DENIED, "it denied access")
                if response.status != HTTPStatus.OK:
                    reason = "".join(filter(str.isprintable, response.read(_MAX_REASON_BYTES).decode(errors="replace")))
                    raise PeerError(FetchError.MISSING, f"it has no usable copy: {reason}")
                while chunk := response.read(CHUNK_SIZE):
                    if runtime.now() > self._deadline:
                        raise TimeoutError("timed out")
                    self._socket.allowance = 4 * CHUNK_SIZE
                    self.received += len(chunk)
                    self._on_progress(self.received)
                    yield chunk
        except http.client.HTTPException as error:
            raise PeerError(FetchError.UNREACHABLE, "the transfer was interrupted") from error
        except OSError as error:
            raise PeerError(FetchError.UNREACHABLE, f"the connection failed: {error.strerror or error}") from error

    def _request_with_retries(self, part: str, body: bytes, extra_seconds: float) -> http.client.HTTPResponse:
        for delay in () if self.received else _BUSY_DELAYS:
            try:
                return self._request(part, body, extra_seconds)
            except (ConnectionResetError, BrokenPipeError):
                self.close()
                runtime.sleep(delay)
        return self._request(part, body, extra_seconds)

    def _request(self, part: str, body: bytes, extra_seconds: float) -> http.client.HTTPResponse:
        if self._connection.sock is None:
            self._connect()
        self._socket.settimeout(self._stall_seconds)
        self._socket.seconds, self._socket.allowance = self._stall_seconds + extra_seconds, 4 * CHUNK_SIZE
        headers = {"Authorization": f"Bearer {self._origin.ticket}"}
        self._connection.request("POST", f"{artifact_url(self._artifact)}/{part}", body, headers)
        return self._connection.getresponse()

    def _connect(self) -> None:
        self._socket = self._connection.sock = _MeteredSocket()
        self._socket.stall_seconds = self._stall_seconds
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in {socket.TCP_NODELAY: 1, **_KEEPALIVE}.items():
            self._socket.setsockopt(socket.IPPROTO_TCP, option, value)
        connect_as_agent(self._socket, (self._origin.address, self._origin.port), _CONNECT_SECONDS)


def decompress(chunks: Iterable[bytes], limit: int) -> Iterator[bytes]:
    """Decompress gzip data in small pieces. Raises ValueError after `limit` bytes, or zlib.error."""
    stream, size_in, size_out = zlib.decompressobj(16 + zlib.MAX_WBITS), 0, 0
    for chunk in chunks:
        size_in += len(chunk)
        data = chunk
        while piece := stream.decompress(data, CHUNK_SIZE):
            data, size_out = stream.unconsumed_tail, size_out + len(piece)
            if size_out > limit:
                raise ValueError("it is too large")
            yield piece
        if stream.unused_data or size_in > 2 * size_out + CHUNK_SIZE:  # empty blocks could continue forever
            raise ValueError("it is padded")
