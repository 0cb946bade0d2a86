"""Send the changes of `live` to the standby, on the active host."""

from __future__ import annotations

import errno
import os
import secrets
import subprocess
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from ..common.runtime import now, wall_time
from ..protocol.codec import ProtocolError, decode_cached, encode
from ..protocol.failover import SLOW_CYCLE
from ..protocol.standby import STANDBY_PORT, ImageState, Snapshot, StandbyRecord
from . import btrfs, contents
from .channel import CHUNK_SIZE, Channel, Reply, Request, connect
from .image import Image

_MAX_BAD_STREAMS = 3  # then a full stream is sent; incremental streams can fail permanently (kdave/btrfs-progs#606)
_PROGRESS_INTERVAL = 1.0  # seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class SenderStatus:
    """The progress of the agent's sender, for the commands on its host. It is stored in memory, and lasts until a reboot.

    Attributes:
        copy: The standby's snapshot at the last moment when it was known to equal `live`.
        equal_since_boot: The `now()` of that moment.
        equal_generation: The record's generation at that moment.
        equal_at: The Unix time of that moment, or 0 if this standby has never had a copy.
        sent: The bytes sent in the current transfer, or in the last transfer if it failed.
        started_at: The `now()` at which the current cycle started, or 0 between cycles.
        slow_at: The `now()` at which the last slow cycle succeeded.
    """

    pid: int = 0
    standby: str = ""
    generation: int = 0
    copy: Snapshot | None = None
    equal_since_boot: float = 0
    equal_generation: int = 0
    equal_at: float = 0
    sent: int = 0
    problem: str = ""
    started_at: float = 0
    slow_at: float = 0

    def slow_cycle_at(self, at: float) -> float:
        """Return when a cycle had last been running for SLOW_CYCLE, as of the time `at`. Failing cycles do not count."""
        return at if self.started_at and at - self.started_at >= SLOW_CYCLE and not self.problem else self.slow_at


def read_status(image: Image) -> SenderStatus:
    """Return the status that the image's agent last stored, or an empty status."""
    with suppress(FileNotFoundError, ProtocolError):  # all waiting writes read the same status
        return decode_cached(SenderStatus, image.runtime_file("json").read_bytes())
    return SenderStatus()


class Sender:
    """The sender of one image. Other threads may use only `interrupt`, `check_connection`, `status` and `has_read_error`.

    `on_current` is called as soon as `status` shows the success of a cycle.
    """

    def __init__(self, image: Image, port: int = STANDBY_PORT, on_current: Callable[[], None] = lambda: None) -> None:
        self._image, self._port, self._on_current = image, port, on_current
        self._reply: Reply | None = None  # the last one on this connection
        self._channel: Channel | None = None
        self._bad_streams = 0
        self.has_read_error = False  # whether the last stream failed because the image is damaged
        self.status = read_status(image)
        self._update(pid=os.getpid(), started_at=0)

    def run_cycle(self, state: ImageState) -> bool:
        """Make the standby's copy equal to `live` as it is now. Return False after a failure, which `status` describes."""
        record, started, started_at = state.record, now(), wall_time()
        if (self.status.standby, self.status.generation) != (record.standby, record.generation):
            self.close()
            if self.status.standby != record.standby:
                self._update(equal_at=state.copy.at if state.copy and not self.status.standby else 0, problem="")
            elif state.copy:  # the roles may have been swapped twice since this host last sent a copy
                self._update(equal_at=max(self.status.equal_at, state.copy.at))
        self._update(standby=record.standby, generation=record.generation, started_at=started)
        try:
            copy = self._copy(record)
            with self._image.locked():  # a move that has seen this status must also see the stored copy
                self._require(record)
                equal = {"equal_since_boot": started, "equal_generation": record.generation, "equal_at": started_at}
                slow_at = now() if now() - started >= SLOW_CYCLE else self.status.slow_at
                self._update(copy=copy, sent=0, problem="", started_at=0, slow_at=slow_at, **equal)
                self._on_current()
                self._keep_only(record, copy)
        except OSError as error:
            self.close()
            self._update(problem=error.strerror or str(error) or type(error).__name__, started_at=0)
            return False
        return True

    def interrupt(self) -> None:
        """End the transfer that is in progress, if there is one."""
        if channel := self._channel:
            channel.interrupt()

    def check_connection(self) -> None:
        """End the transfer that is in progress if the standby has become unreachable."""
        with suppress(OSError):  # the connection has just been closed
            if (channel := self._channel) and channel.is_unreachable():
                channel.interrupt()

    def close(self) -> None:
        if self._channel:
            self._channel.close()
        self._channel = self._reply = None

    def _copy(self, record: StandbyRecord) -> Snapshot:
        image = self._image
        request = Request(app=image.app, generation=record.generation, intact_for=now() - image.read_cutoff())
        channel = self._channel = self._channel or connect(record, self._port)
        earlier = self._reply  # it saves a round trip
        reply = earlier or self._ask(channel, request)
        remote = reply.copy
        is_repair = reply.is_damaged and not image.read_state().damage  # a damaged host cannot read a full stream
        base = remote if remote and image.has_snapshot(remote) and self._bad_streams < _MAX_BAD_STREAMS else None
        btrfs.sync(image.root)
        with image.locked():
            self._keep_only(record, base)
            if missing := set(record.volumes) - contents.list_volumes(image.live):
                raise OSError(f"{record.active} has no data for {min(missing)}")  # the standby may have the only copy
            is_unchanged = not (base is None or is_repair or image.has_changed_since(base))
            if not is_unchanged:
                btrfs.require_no_nested_subvolume(image.live)
                sequence = max(remote.sequence if remote else 0, self.status.copy.sequence if self.status.copy else 0) + 1
                snapshot = Snapshot(sequence=sequence, token=secrets.token_hex(8), at=wall_time())
                btrfs.snapshot(image.live, image.path_of(snapshot), read_only=True)
        if base and is_unchanged:
            # Only a reply in this cycle shows that the standby has not taken over, and has no writes of its own.
            return base if not earlier or self._ask(channel, request) == earlier else self._copy(record)
        # After a failure, the next cycle deletes the snapshot. The standby may have it, if only its reply was lost.
        parent = None if is_repair else base
        channel.send(replace(request, snapshot=snapshot, is_full=parent is None))
        with suppress(ConnectionError):  # the reply has the reason
            self._send_stream(channel, snapshot, parent, min(reply.stream_version, btrfs.sendable_version()))
        if self._receive_reply(channel).copy != snapshot:
            raise OSError("the standby has not stored the copy")
        self._bad_streams = 0
        return snapshot

    def _ask(self, channel: Channel, request: Request) -> Reply:
        channel.send(request)
        return self._receive_reply(channel)

    def _require(self, record: StandbyRecord) -> ImageState:
        if (state := self._image.read_state()).record != record:
            raise OSError("the hosts have changed")
        return state

    def _keep_only(self, record: StandbyRecord, copy: Snapshot | None) -> None:
        """Record the snapshot that both hosts have, and delete the others. The caller holds the lock."""
        if (state := self._require(record)).copy != copy:
            self._image.write_state(replace(state, copy=copy))
        self._image.delete_snapshots(keep=copy)

    def _receive_reply(self, channel: Channel) -> Reply:
        reply = self._reply = channel.receive(Reply)
        self._bad_streams += reply.is_bad_stream
        if reply.error:
            raise OSError(reply.error)
        return reply

    def _send_stream(self, channel: Channel, snapshot: Snapshot, base: Snapshot | None, version: int) -> None:
        options = ["-p", str(self._image.path_of(base))] if base else []
        options += ["--proto", str(version)] if version > 1 else []  # older btrfs-progs lack the option
        argv, pipe = ["btrfs", "send", "--quiet", *options, str(self._image.path_of(snapshot))], subprocess.PIPE
        sent, stored_at = 0, now()
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=btrfs.ENVIRONMENT) as process:
            assert process.stdout is not None  # noqa: S101
            try:
                while chunk := process.stdout.read(CHUNK_SIZE):
                    channel.send_chunk(chunk)
                    sent += len(chunk)
                    if now() - stored_at >= _PROGRESS_INTERVAL:
                        stored_at = now()
                        self._update(sent=sent)
                errors = process.communicate()[1]
            finally:
                process.kill()
        reason = btrfs.last_error(errors.decode(errors="replace"))
        self.has_read_error = any(os.strerror(code) in reason for code in btrfs.DAMAGE_ERRORS)
        if process.returncode:
            # A full stream would not help with damage, or with a kernel before 5.16 that is shrinking the image.
            self._bad_streams += not (self.has_read_error or os.strerror(errno.EAGAIN) in reason)
            raise OSError(f"btrfs send: {reason}")
        channel.send_chunk(b"")

    def _update(self, **changes: object) -> None:
        self.status = replace(self.status, **changes)  # type: ignore[arg-type]
        self._image.write_runtime_file("json", encode(self.status))
