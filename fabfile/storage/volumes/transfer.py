"""Run remote_agents/scripts/volume.sh on hosts, prepare a target host, and stream a volume to it.

The data passes through the operator's machine a few chunks at a time, and is never written to its disk. The target host
is prepared while the services are still running on the source host.
"""

from __future__ import annotations

import math
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from queue import Full, Queue
from threading import Event, Thread

from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY

from ...common.errors import HostError, NexusError, RefusedError
from ...common.formatting import format_bytes, format_seconds
from ...common.refusals import Refusal
from ...common.scripts import load_shell_script
from ...session.images import pull_missing_image
from ...session.ssh.errors import command_error
from ...session.ssh.execute import CommandLimits
from ...session.ssh.remote import Remote
from .model import VolumeSurvey

# The data follows the script on stdin. `head -c` reads exactly the script and leaves the rest.
_RUN_FROM_STDIN = 'script=$(head -c "$1"); shift; eval "$script"'
# Reading a sparse file of a terabyte produces no output for a long time.
_PACK_LIMIT = CommandLimits(idle_timeout=900, total_timeout=math.inf, max_output_bytes=0)
# tar prints a dot every 10 MB. The timeout is longer than the sender's, so that the sender times out first.
_UNPACK_LIMIT = CommandLimits(idle_timeout=1200, total_timeout=math.inf)
_SCRIPT_TIMEOUT = 86400  # seconds without output; allows for a checksum of terabytes
_STALL_TIMEOUT = 900.0  # maximum seconds to wait for the receiver to accept more data
_PROGRESS_INTERVAL = 5.0  # initial seconds between progress lines; grows to a minute during a long copy
_MAX_BUFFERED_CHUNKS = 64  # of 128 KiB each
_DECOMPRESS_SIZE = 1 << 20
EXIT_FILE_CHANGED = 1  # exit code of `volume.sh pack` if a file changed while it was read


def run_volume_script(remote: Remote, verb: str, *args: str, repeat: bool = False) -> list[str]:
    """Run a volume.sh verb and return its output lines, or raise HostError. Set `repeat` if it is safe to retry."""
    output = remote.run_script(load_shell_script("volume"), "", verb, *args, timeout=_SCRIPT_TIMEOUT, repeat=repeat).stdout
    return output.decode("utf-8", "replace").splitlines()


def pack_volume(remote: Remote, name: str, on_chunk: Callable[[bytes], None]) -> bool:
    """Stream the volume as tar.gz to `on_chunk`, with backpressure. Return False if a file changed while it was read."""
    result = remote.run(
        _script_argv("pack", name), [load_shell_script("volume").encode()], on_chunk=on_chunk, limit=_PACK_LIMIT
    )
    if result.code not in (0, EXIT_FILE_CHANGED):
        raise _connection_lost_error(remote, result.connection_lost) or command_error(remote.host, result)
    return result.code == 0


def unpack_volume(remote: Remote, name: str, copy_id: str, content: Iterable[bytes]) -> None:
    """Unpack tar.gz into a staged copy next to the volume. On failure, delete the copy and raise HostError."""
    result = remote.run(_script_argv("unpack", name, copy_id), _prepend_script(content), limit=_UNPACK_LIMIT)
    if result.code or not result.stdout.endswith(b"unpacked\n"):
        raise _connection_lost_error(remote, result.connection_lost) or command_error(remote.host, result)


def _prepend_script(content: Iterable[bytes]) -> Iterator[bytes]:
    yield load_shell_script("volume").encode()
    yield from content


def _script_argv(verb: str, *args: str) -> list[str]:
    return ["sh", "-c", _RUN_FROM_STDIN, "nexus", str(len(load_shell_script("volume").encode())), "", verb, *args]


def _connection_lost_error(remote: Remote, lost: bool) -> HostError | None:
    return (
        HostError(remote.host.name, "the connection was lost mid-transfer", "run the same command again") if lost else None
    )


class TransferProgress:
    """A progress reporter for a gzip stream. `total` and `done` count uncompressed bytes."""

    def __init__(self, total: int, report: Callable[[str], None]) -> None:
        self.total, self.done, self._report = total, 0, report
        self._started_at = self._reported_at = time.monotonic()
        self._unpacker = zlib.decompressobj(31)

    def add(self, chunk: bytes) -> None:
        """Count a compressed chunk, and report the progress if enough time has passed since the last report."""
        while chunk:
            self.done += len(self._unpacker.decompress(chunk, _DECOMPRESS_SIZE))
            chunk = self._unpacker.unconsumed_tail
        now = time.monotonic()
        if now - self._reported_at >= min(60.0, max(_PROGRESS_INTERVAL, (now - self._started_at) / 10)):
            self._reported_at = now
            self._report(self.line(now - self._started_at))

    def line(self, elapsed: float) -> str:
        """Return a line such as `1.2 GB of 8.0 GB, 45 MB/s, 151 s left`."""
        speed = self.done / max(elapsed, 0.001)
        left = f", {format_seconds((self.total - self.done) / speed)} left" if 0 < self.done < self.total else ""
        return f"{format_bytes(self.done)} of {format_bytes(max(self.total, self.done))}, {format_bytes(speed)}/s{left}"


class ChunkPipe:
    """A bounded queue of chunks between two threads. The writer blocks while it is full, which slows the sending host."""

    def __init__(self) -> None:
        self._chunks: Queue[bytes] = Queue(_MAX_BUFFERED_CHUNKS)
        self._reader_closed = Event()

    def write(self, chunk: bytes) -> None:
        """Queue a chunk. Raises HostError if the reader has closed the pipe or stalled."""
        deadline = time.monotonic() + _STALL_TIMEOUT
        while time.monotonic() < deadline and not self._reader_closed.is_set():
            try:
                return self._chunks.put(chunk, timeout=0.5)
            except Full:
                continue
        raise HostError("cluster", "the target host stopped accepting data", "run the same command again")

    def close_writer(self) -> None:
        """Signal the end of the data."""
        with suppress(HostError):
            self.write(b"")

    def close_reader(self) -> None:
        """Signal that the reader has stopped, which unblocks the writer."""
        self._reader_closed.set()

    def __iter__(self) -> Iterator[bytes]:
        while chunk := self._chunks.get():
            yield chunk


def copy_volume(source: Remote, target: Remote, name: str, copy_id: str, progress: TransferProgress) -> None:
    """Copy the volume into a staged copy on the target host. Raises the HostError of the host that failed."""

    def send(write: Callable[[bytes], None]) -> None:
        def on_chunk(chunk: bytes) -> None:
            progress.add(chunk)
            write(chunk)

        if not pack_volume(source, name, on_chunk):
            raise HostError(source.host.name, f"{name} was modified during the copy", "inv volume.list")

    relay(send, lambda chunks: unpack_volume(target, name, copy_id, chunks))


def relay(send: Callable[[Callable[[bytes], None]], None], receive: Callable[[Iterable[bytes]], None]) -> None:
    """Pass the chunks that `send` writes, in another thread, to `receive`. Raises the error that occurred first."""
    pipe = ChunkPipe()
    errors: list[BaseException] = []

    def run_sender() -> None:
        try:
            send(pipe.write)
        except BaseException as error:  # re-raised by the calling thread
            errors.append(error)
        finally:
            pipe.close_writer()

    sender = Thread(target=run_sender, daemon=True)
    sender.start()
    try:
        receive(pipe)
    except NexusError:
        if errors:  # the source failed first, so the target is not the cause
            raise errors[0] from None
        raise
    finally:
        pipe.close_reader()
    sender.join()
    if errors:
        raise errors[0]


def check_matching_uids(survey: VolumeSurvey, name: str, source: Remote, target: Remote) -> None:
    """Raise RefusedError if an account that writes to the volume has different UIDs on the two hosts.

    Files are copied with numeric owners, so the account could not read its files on the target.
    """
    for account in survey.accounts(name):
        source_uid, target_uid = _lookup_uid(source, account), _lookup_uid(target, account)
        if source_uid != target_uid:
            mismatch = f"{account} has UID {source_uid} on {source.host.name}, but {target_uid} on {target.host.name}"
            message = mismatch if target_uid else f"{target.host.name} has no account {account}"
            raise RefusedError(
                Refusal.UID_MISMATCH,
                message,
                f"files are copied with numeric owners: give it UID {source_uid} on {target.host.name}",
            )


def _lookup_uid(remote: Remote, account: str) -> str:
    return remote.run(["id", "-u", "--", account], repeat=True).stdout.decode("utf-8", "replace").strip()


def pull_missing_images(survey: VolumeSurvey, name: str, target: Remote, report: Callable[[str], None]) -> None:
    """Pull the images of the volume's services in advance, to shorten the downtime. Raises HostError if a pull fails."""
    for image in survey.images(name):
        if target.run(["docker", "image", "inspect", "--format", "{{.Id}}", image], repeat=True).code == 0:
            continue
        report(f"{target.host.name}: pulling {image}")
        if (result := pull_missing_image(target, image)).code:
            reason = (result.stderr.strip().splitlines() or [f"exit code {result.code}"])[-1]
            hint = "inv deploy uploads it" if image.startswith(LOCAL_IMAGE_REGISTRY) else f"on the host: docker pull {image}"
            raise HostError(target.host.name, f"pulling {image} failed ({reason}); nothing was moved", hint)
