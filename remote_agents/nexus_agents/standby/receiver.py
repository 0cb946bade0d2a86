"""Receive snapshots on a standby. systemd starts one process per connection, in a sandbox.

WireGuard guarantees the sender's address, which must be that of the active host in the stored record. `btrfs receive` trusts
its stream, so it runs in a chroot that has only this application's snapshots.
"""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace

from ..common.notify import log
from ..protocol.standby import ImageState, Snapshot
from . import btrfs
from .channel import TIMEOUT, Channel, Reply, Request
from .image import Image
from .promises import confirm_lease


class BadStreamError(OSError):
    """A failure of `btrfs receive` for a reason other than a lack of space."""


def serve(connection: socket.socket, open_image: Callable[[str], Image] = Image) -> None:
    """Answer requests until the connection ends or one fails."""
    peer, own = connection.getpeername()[0], connection.getsockname()[0]
    with closing(Channel(connection)) as channel:
        try:
            while True:
                request = channel.receive(Request)
                transfer = _Transfer(open_image(request.app), request.generation, peer=peer, own=own)
                if request.snapshot:
                    transfer.receive(channel, request.snapshot, is_full=request.is_full)
                copy = transfer.confirm_copy()
                if request.lease:
                    confirm_lease(open_image(request.app), request.generation, request.lease)
                reply = Reply(copy=copy, is_confirmed=request.lease is not None)
                channel.send(reply if request.lease else transfer.with_stream_needs(reply))
        except ConnectionError:
            return
        except OSError as error:
            log(f"{peer}: {error}")
            with suppress(OSError):
                channel.send(Reply(error=str(error), is_bad_stream=isinstance(error, BadStreamError)))


class _Transfer:
    """One request from the address `peer` to the address `own`. Methods raise OSError."""

    def __init__(self, image: Image, generation: int, *, peer: str, own: str) -> None:
        self._image, self._generation, self._peer, self._own = image, generation, peer, own
        self._authorize()  # before any lock file is created

    def _authorize(self) -> ImageState:
        """Return the image's state. Raises PermissionError unless the request matches the stored record.

        The sender must be the record's active host, this host must be its standby, and the generations must be equal.
        """
        state = self._image.read_state()
        record = state.record
        if (record.addresses.get(record.active), record.addresses.get(record.standby)) != (self._peer, self._own):
            raise PermissionError("this host is not the sender's standby")
        if record.generation != self._generation:
            raise PermissionError(f"the standby is at generation {record.generation}, and the sender at {self._generation}")
        return state

    def confirm_copy(self) -> Snapshot | None:
        """Return the standby's copy, or None if it has none. Raises OSError if the image has become read-only."""
        if os.statvfs(self._image.root).f_flag & os.ST_RDONLY:
            raise OSError("its image has become read-only")
        copy = self._authorize().copy
        return copy if copy and self._image.has_snapshot(copy) else None

    def with_stream_needs(self, reply: Reply) -> Reply:
        """Return the reply with what the sender must know to choose its next stream."""
        return replace(reply, is_damaged=bool(self._authorize().damage), stream_version=btrfs.receivable_version())

    def receive(self, channel: Channel, snapshot: Snapshot, *, is_full: bool) -> None:
        """Receive the stream, and make its snapshot the copy once it is complete and on disk."""
        image = self._image
        with image.locked("receiver"):
            self._delete_others()
            try:
                self._run_receive(channel)
                received = btrfs.show(image.path_of(snapshot)) if image.has_snapshot(snapshot) else None
                if not (received and received.is_read_only and received.is_received):
                    raise BadStreamError("the stream did not contain its snapshot")
                btrfs.sync(image.root)
                with image.locked():  # the host may have been promoted in the meantime
                    state = self._authorize()
                    image.write_state(replace(state, copy=snapshot, damage="" if is_full else state.damage))
            finally:
                with suppress(OSError):
                    self._delete_others()

    def _delete_others(self) -> None:
        with self._image.locked():
            self._image.delete_snapshots(keep=self._authorize().copy)

    def _run_receive(self, channel: Channel) -> None:
        argv = ["btrfs", "receive", "--chroot", "-e", str(self._image.received)]
        with (
            open(os.memfd_create("stderr"), "w+b") as errors,
            subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=errors, stderr=errors, env=btrfs.ENVIRONMENT) as process,
        ):
            assert process.stdin is not None  # noqa: S101
            try:
                with suppress(BrokenPipeError):  # `btrfs receive` has failed
                    for chunk in channel.receive_chunks():
                        process.stdin.write(chunk)
                    process.stdin.close()
                code = process.wait(TIMEOUT)
            except subprocess.TimeoutExpired:
                raise BadStreamError("btrfs receive did not finish") from None
            finally:
                process.kill()
                with suppress(BrokenPipeError):
                    process.stdin.close()
            errors.seek(0)
            if code:
                reason = btrfs.last_error(errors.read(10_000).decode(errors="replace"))
                raise OSError("its disk is full") if "No space left" in reason else BadStreamError(reason)


def main() -> int:
    """Serve the connection on stdin, and return the exit code."""
    serve(socket.socket(fileno=0))
    return 0
