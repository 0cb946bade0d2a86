"""Run restic, with typed results, classified errors and bounded waits.

restic saves a snapshot even if some files were unreadable, it cannot know whether a service stayed stopped, and a worker
cannot delete anything. Files are therefore saved under the host name PENDING_HOST. They become a backup only when
`Restic.confirm` adds a second snapshot of the same data with the real host name.
"""

from __future__ import annotations

import calendar
import contextlib
import os
import re
import select
import subprocess
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ..common.runtime import now
from ..protocol.backups import INCOMPLETE_TAG, Credentials, FailureReason, SnapshotInfo, SnapshotKind, tag_value
from ..protocol.codec import ProtocolError, parse_json, try_from_data
from .confinement import make_confine_hook
from .errors import BackupError
from .write_gate import is_read_only, require_ownership

BINARY = "/usr/local/lib/nexus/restic"
CACHE_DIR = "/var/cache/nexus-restic"
PENDING_HOST = "_pending"  # not a valid host name
PROBE_TIMEOUT = 20.0  # seconds
LIST_TIMEOUT = 120.0  # seconds
STALL_TIMEOUT = 3600.0  # seconds without progress; a dump can prepare for a long time before it prints anything
# restic retries a request for 15 minutes, and doubles the delay each time. restic is stopped at this delay, in seconds.
MAX_RETRY_DELAY, MAX_PROBE_RETRY_DELAY = 20.0, 2.0
_MAX_LINE = 64 << 20  # bytes; a list of about 70,000 snapshots, or of one with forged tags
_EXIT_TIMEOUT = 2.0  # seconds in which an interrupted restic can remove its lock
_WAIT_FOR_PRUNE = "--retry-lock=5m"  # the other destinations wait meanwhile, and the lock may be stale
_ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "RESTIC_PROGRESS_FPS": "1",  # also ends restic with SIGPIPE soon after this process is killed
    "GOMAXPROCS": "2",  # each thread has its own compression buffers
    "GOGC": "50",
}
_EXIT_INCOMPLETE = 3
_EXIT_REASONS = {
    _EXIT_INCOMPLETE: FailureReason.INCOMPLETE,
    10: FailureReason.MISSING,
    11: FailureReason.LOCKED,
    12: FailureReason.WRONG_KEY,
}
# Every other failure has exit code 1. The first match wins.
_MESSAGE_REASONS = {
    FailureReason.DUMP_FAILED: r"command failed|no data read",
    FailureReason.OTHER: r"\b(write|open|mkdir) /\S+: no space left",  # on this host, not in the repository
    FailureReason.FULL: r"\((507|413)\)|insufficient storage|no space left|quota (was )?exceeded|cap exceeded|free drive",
    FailureReason.NO_BUCKET: r"bucket does not exist|NoSuchBucket",
    FailureReason.DENIED: r"\(40[13]\)|access denied|not authorized to perform|access key|signature we calculated",
    FailureReason.UNREACHABLE: r"dial tcp|connection re|timeout|timed out|broken pipe|\(50[0234]\)|tls:|\": EOF",
    FailureReason.DAMAGED: (
        r"verification failed|invalid data|not found in|unknown blob|damaged|too short|<data/\w+>.* does not exist"
        r"|\(416\)|partial out of bounds read|nonce is invalid|blob <data/\w+> not found"
    ),
}
_RETRY = re.compile(r"returned error, retrying after (?:(\d{1,4})m)?(\d{1,4}(?:\.\d+)?)s: ")
# Go's error for a failed connection, after the request's method and URL.
_DIAL_ERROR = re.compile(r'.*": dial tcp (\S+): (?:connect: )?')
_TIME = re.compile(r"(\d{4})-(\d\d)-(\d\d)T(\d\d):(\d\d):(\d\d)(\.\d+)?(?:Z|([+-])(\d\d):(\d\d))")
# A backup is complete despite these errors: the file is gone, or was read again because a repair has removed its data.
_HARMLESS = re.compile(r"(: no such file or directory|; storing the file again|run `repair index` to try to repair it)$")
_FAILED_LOAD = re.compile(r"Load\(<data/[^)]*\) failed: ")  # a request that restic has given up
_DUMP_PANIC = "internal/dump.sendTrees("  # in the stack trace; restic 0.18 can crash while it handles a read error
_STACK_FRAME = re.compile(r"\n\S+\n\t\S+:\d+$", re.M)  # restic appends these to an unexpected error
_COMMAND_OUTPUT = "subprocess "  # restic's prefix for the stderr of --stdin-from-command

OnProgress = Callable[[int, int], None]  # bytes done, and the total or 0


@dataclass(frozen=True, slots=True)
class Upload:
    """A saved snapshot, and the bytes that it added to the repository."""

    snapshot_id: str
    added: int
    size: int
    at: float  # Unix seconds


class Restic:
    """One repository. Every method raises BackupError. Secrets reach restic only through its environment.

    Args:
        cache_dir: Holds encrypted metadata and temporary files. Without it, nothing is cached.
        limit_kib: The maximum upload rate, in KiB per second.
    """

    def __init__(
        self,
        credentials: Credentials,
        *,
        binary: str | Path = BINARY,
        cache_dir: str | Path | None = None,
        limit_kib: int | None = None,
    ) -> None:
        self.destination, self.is_bucket = credentials.destination, credentials.url.startswith("s3:")
        self._may_write = False
        self._environment = {**_ENVIRONMENT, **credentials.environment()}
        self._argv = [str(binary), "--stuck-request-timeout=1m"]
        self._argv += [f"--cache-dir={cache_dir}"] if cache_dir else ["--no-cache"]
        self._argv += [f"--limit-upload={limit_kib}"] if limit_kib else []
        if cache_dir:
            self._environment["TMPDIR"] = str(cache_dir)  # /tmp can be in memory

    def probe(self) -> None:
        """Check that the repository responds and that the key opens it."""
        self.run("cat", "config", "--no-lock", timeout=PROBE_TIMEOUT, max_retry_delay=MAX_PROBE_RETRY_DELAY)

    def snapshots(self, *ids: str, timeout: float = LIST_TIMEOUT) -> list[SnapshotInfo]:
        """Return all snapshots, or those with these IDs, oldest first. Only those with a `kind` are backups."""
        output = self.run("snapshots", "--json", "--no-lock", *ids, timeout=timeout, max_retry_delay=MAX_PROBE_RETRY_DELAY)
        entries = _json(output)
        if not isinstance(entries, list):
            raise BackupError(FailureReason.OTHER, "restic printed an invalid list of snapshots")
        return sorted(filter(None, map(parse_snapshot, entries)), key=lambda snapshot: (snapshot.at, snapshot.id))

    def check_structure(self, *ids: str) -> None:
        """Check that the snapshots' directories are readable, and that the index has their files. Reads no file data."""
        self.run("stats", "--no-lock", "--mode=raw-data", "--", *ids)

    def backup_command(
        self, argv: Sequence[str], *, filename: str, host: str, tags: Sequence[str], on_progress: OnProgress | None = None
    ) -> Upload:
        """Save a command's output, unless it fails. The command inherits the repository's secrets."""
        source = [f"--stdin-filename={filename}", "--stdin-from-command", "--", *argv]
        return self._backup([f"--host={host}", _WAIT_FOR_PRUNE, *source], tags, on_progress)

    def backup_directory(
        self,
        directory: Path,
        *,
        exclude: str,
        tags: Sequence[str] = (),
        parent: str = "",
        live: bool = False,
        timeout: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> Upload:
        """Save a pending snapshot whose only top-level entry is `directory`, without its entry named `exclude`.

        Args:
            parent: The snapshot with which files are compared to skip unchanged ones. Without it, all are read.
            live: Services are writing to the directory, so a file that disappears during the upload is not an error.
            timeout: In seconds. It makes the upload urgent: it has no rate limit, and waits only briefly for a lock.
        """
        pattern = re.sub(r"[][*?\\]", r"\\\g<0>", str(directory / exclude))
        args = [f"--host={PENDING_HOST}", f"--exclude={pattern}"]
        args += [f"--parent={parent}"] if parent else ["--force"]
        args += [_WAIT_FOR_PRUNE] if timeout is None else ["--retry-lock=10s", "--limit-upload=0"]
        return self._backup([*args, "--", directory.name], tags, on_progress, source=directory, live=live, timeout=timeout)

    def confirm(self, pending_id: str, host: str) -> SnapshotInfo:
        """Turn a pending snapshot into a backup, which has a new ID."""
        output = self.run("rewrite", _WAIT_FOR_PRUNE, f"--new-host={host}", pending_id)
        saved = re.search(r"^saved new snapshot (\w+)$", output, re.M)
        if not saved or not (snapshots := self.snapshots(saved[1])):
            raise BackupError(FailureReason.LOST, f"the new snapshot {pending_id[:8]} is not in the repository")
        return snapshots[0]

    def restore(
        self, snapshot_id: str, target: str | Path, on_progress: OnProgress | None = None, *, partial: bool = False
    ) -> list[str]:
        """Restore a snapshot into a directory. Like volume.sh, it omits extended attributes such as `trusted.*`.

        With `partial`, damaged data is not an error. The affected paths are returned, and can exist with wrong contents.
        """
        attributes = [f"--include-xattr={name}" for name in ("user.*", "security.capability", "system.posix_acl_*")]
        args = ["restore", "--json", "--no-lock", "--sparse", *attributes, f"--target={target}", "--", snapshot_id]
        messages: list[Mapping[str, Any]] = []
        try:
            self.run(*args, on_progress=on_progress, on_message=messages.append if partial else None)
        except BackupError:
            if damaged := _damaged_paths(messages):
                return damaged
            raise
        return []

    def dump(self, snapshot_id: str, path: str, stdout: int | IO[bytes]) -> None:
        """Write one file of a snapshot. After an error, the output is incomplete."""
        self.run("dump", "--no-lock", "--", snapshot_id, path, stdout=stdout)

    def dump_directory(self, snapshot_id: str, path: str, stdout: int | IO[bytes]) -> None:
        """Write the entries of a snapshot's directory as a tar archive. After an error, the output is incomplete."""
        self.check_structure(snapshot_id)  # at an unreadable subdirectory, restic 0.18 ends the archive and succeeds
        self.dump(f"{snapshot_id}:{path}", "/", stdout)

    def run(
        self,
        *args: str,
        timeout: float | None = None,
        stdin: int | IO[bytes] = subprocess.DEVNULL,
        stdout: int | IO[bytes] = subprocess.PIPE,
        source: Path | None = None,
        live: bool = False,
        on_progress: OnProgress | None = None,
        on_message: Callable[[Mapping[str, Any]], None] | None = None,
        cwd: str | Path | None = None,
        max_retry_delay: float = MAX_RETRY_DELAY,
    ) -> str:
        """Run a restic command and return its output without the progress messages.

        Args:
            timeout: In seconds.
            source: The directory to back up. restic runs in its parent, and cannot follow symlinks out of it.
            live: Succeed if the only unreadable files of `source` are those that no longer exist.
            on_message: Receives each JSON object on stdout or stderr, also if the command then fails.
        """
        cwd, confine = (source.parent, make_confine_hook(source)) if source else (cwd, None)
        if not (self._may_write or is_read_only(args)):
            require_ownership()
            self._may_write = True  # an upload that has started does not depend on Consul
        argv, output = [*self._argv, *args], _Output(on_progress, max_retry_delay)
        try:
            process = subprocess.Popen(
                argv, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, cwd=cwd, env=self._environment, preexec_fn=confine
            )
        except (OSError, subprocess.SubprocessError) as error:
            raise BackupError(FailureReason.OTHER, f"cannot run restic: {error}") from error
        with process:
            try:
                for pipe, line in _read_lines(process, timeout):
                    (output.add_error if pipe is process.stderr else output.add)(line)
                    if on_message and isinstance(message := _json(line), dict):
                        on_message(message)
                code = process.wait()
            finally:
                _stop(process)
        if code and not (live and code == _EXIT_INCOMPLETE and output.has_vanished and not output.has_unreadable):
            is_refused_deletion = args[0] == "forget" and code == _EXIT_INCOMPLETE  # since restic 0.19
            raise classify(1 if is_refused_deletion else code, output.errors)
        if args[0] == "dump" and any(map(_FAILED_LOAD.match, output.errors)):  # for example, after a concurrent prune
            raise classify(1, output.errors)
        return "\n".join(output.lines)

    def _backup(
        self,
        args: Sequence[str],
        tags: Sequence[str],
        on_progress: OnProgress | None,
        *,
        source: Path | None = None,
        live: bool = False,
        timeout: float | None = None,
    ) -> Upload:
        options = ["--json", "--cleanup-cache", *(f"--tag={tag}" for tag in tags)]
        output = self.run(
            "backup",
            *options,
            *args,
            source=source,
            live=live,
            timeout=timeout,
            on_progress=on_progress,
            max_retry_delay=MAX_RETRY_DELAY if timeout is None else MAX_PROBE_RETRY_DELAY,
        )
        for summary in map(_json, output.splitlines()):
            if isinstance(summary, dict) and "snapshot_id" in summary:
                return Upload(
                    snapshot_id=summary["snapshot_id"],
                    added=summary["data_added_packed"],
                    size=summary["total_bytes_processed"],
                    at=_parse_time(summary["backup_start"]),
                )
        raise BackupError(FailureReason.OTHER, "restic did not report a snapshot")


class _Output:
    """A collector of restic's output. It raises BackupError if restic stalls, or if further retries are pointless."""

    def __init__(self, on_progress: OnProgress | None, max_retry_delay: float) -> None:
        self.lines: list[str] = []
        self.errors: deque[str] = deque(maxlen=20)
        self.has_vanished = self.has_unreadable = False  # files of a backup
        self._on_progress, self._max_retry_delay = on_progress, max_retry_delay
        self._done, self._advanced_at = -1, now()

    def add(self, line: str) -> None:
        if not line.startswith('{"message_type":"status"'):
            self.lines.append(line)
            return
        status = _json(line) or {}
        done = status.get("bytes_done") or status.get("bytes_restored") or 0
        if done != self._done:
            self._done, self._advanced_at = done, now()
        elif now() - self._advanced_at > STALL_TIMEOUT:
            raise BackupError(FailureReason.INTERRUPTED, f"no progress for {STALL_TIMEOUT / 60:.0f} minutes")
        if self._on_progress:
            self._on_progress(done, status.get("total_bytes", 0))

    def add_error(self, line: str) -> None:
        match _json(line):  # a worker can forge whole lines, for example in the host name of a lock
            case {"message": str(text)} if text:
                line = _STACK_FRAME.sub("", text)
            case {"error": {"message": text}, **fields}:
                line = f"{fields.get('item')}: {text}"
                if _HARMLESS.search(line):
                    self.has_vanished = True
                else:
                    self.has_unreadable = True
        self.errors.extend(filter(None, line.splitlines()))
        if not line.startswith(_COMMAND_OUTPUT) and (retry := _RETRY.search(line)):
            error = classify(1, [line], default=FailureReason.UNREACHABLE)
            is_permanent = error.reason in (FailureReason.FULL, FailureReason.DENIED, FailureReason.NO_BUCKET)
            if is_permanent or 60 * int(retry[1] or 0) + float(retry[2]) >= self._max_retry_delay:
                raise error


def _damaged_paths(messages: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the paths that a restore could not write. Empty unless the restore finished, and damage was the only cause."""
    errors = [(m["item"], m["error"]["message"]) for m in messages if m.get("message_type") == "error"]
    # restic also fails to set the owner of a file that it has not created.
    causes = {classify(1, [text]).reason for _, text in errors if not _HARMLESS.search(text)}
    has_finished = any(message.get("message_type") == "summary" for message in messages)
    return sorted({path for path, _ in errors}) if has_finished and causes == {FailureReason.DAMAGED} else []


def classify(code: int, errors: Sequence[str], default: FailureReason = FailureReason.OTHER) -> BackupError:
    """Return the error for restic's exit code and its last lines on stderr."""
    if code < 0 or code == 130:
        return BackupError(FailureReason.INTERRUPTED, "restic was killed or ran out of memory")
    own = [_RETRY.split(line)[-1].removeprefix("Fatal: ") for line in errors if not line.startswith(_COMMAND_OUTPUT)]
    printed = [line.partition(": ")[2] for line in errors if line.startswith(_COMMAND_OUTPUT)]
    if code in _EXIT_REASONS:
        return BackupError(_EXIT_REASONS[code], own[0] if own else "")
    if any(_DUMP_PANIC in line for line in own):
        return BackupError(FailureReason.DAMAGED, "restic cannot read a part of the backup")
    for reason, pattern in _MESSAGE_REASONS.items():
        for line in reversed(own):
            # restic kills the command when the repository fails.
            if re.search(pattern, line, re.I) and "command failed: signal: killed" not in line:
                if dial := _DIAL_ERROR.match(line):
                    return BackupError(reason, f"cannot connect to {dial[1]}: {line[dial.end() :]}")
                is_explained = reason is FailureReason.DUMP_FAILED and printed
                return BackupError(reason, printed[-1] if is_explained else line)
    return BackupError(default, "; ".join(own[-3:]) or f"restic exited with code {code}")


def parse_snapshot(entry: Mapping[str, Any]) -> SnapshotInfo | None:
    """Convert an entry of `restic snapshots --json`, which a compromised worker can forge. Return None if it is invalid."""
    tags, host = entry.get("tags") or [], entry.get("hostname", "")
    kind, size = tag_value(tags, "kind"), (entry.get("summary") or {}).get("total_bytes_processed", 0)
    is_backup = host != PENDING_HOST and (size or kind == SnapshotKind.FILES)
    data = {"id": entry.get("id"), "at": _parse_time(entry.get("time", "")), "host": host, "size": size}
    tags = sorted(tags, key=lambda tag: tag != INCOMPLETE_TAG)  # this tag comes first, so that the limit below retains it
    return try_from_data(SnapshotInfo, {**data, "kind": kind if is_backup else None, "tags": [t[:100] for t in tags[:20]]})


def _parse_time(text: str) -> float:
    """Convert RFC 3339 to Unix seconds. The result is 0 for invalid text and for times before 1970."""
    match = _TIME.fullmatch(text)
    if not match or int(match[1]) < 1970:
        return 0.0
    offset = int(f"{match[8]}1") * (int(match[9]) * 3600 + int(match[10]) * 60) if match[8] else 0
    return max(0.0, calendar.timegm(tuple(map(int, match.groups()[:6]))) + float(match[7] or 0) - offset)


def _json(text: str) -> Any:
    try:
        return parse_json(text)
    except ProtocolError:
        return None


def _read_lines(process: subprocess.Popen[bytes], timeout: float | None) -> Iterator[tuple[IO[bytes], str]]:
    """Yield the lines of both output pipes until they are closed. Raises BackupError after the timeout."""
    started = now()
    buffers = {pipe: bytearray() for pipe in (process.stdout, process.stderr) if pipe}
    while buffers:
        left = None if timeout is None else started + timeout - now()
        if left is not None and left <= 0:
            raise BackupError(FailureReason.UNREACHABLE, f"timed out after {timeout:.0f} s")
        for pipe in select.select(list(buffers), [], [], left)[0]:
            if chunk := os.read(pipe.fileno(), 1 << 16):
                buffers[pipe] += chunk
                if len(buffers[pipe]) > _MAX_LINE:
                    raise BackupError(FailureReason.DAMAGED, f"restic printed more than {_MAX_LINE >> 20} MiB in one line")
                if b"\n" not in chunk:
                    continue
                *lines, buffers[pipe] = buffers[pipe].split(b"\n")
            else:
                lines = [buffers.pop(pipe)]
            yield from ((pipe, line.decode(errors="replace")) for line in lines if line)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_EXIT_TIMEOUT)
    process.kill()
