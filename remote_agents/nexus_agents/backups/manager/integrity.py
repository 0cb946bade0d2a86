"""Read the stored data in rotation, and repair a repository as restic's troubleshooting guide describes.

A check takes no lock and has its own thread, so it delays neither backups nor their confirmation. That is safe because a
backup writes data, index and snapshot in this order, and a check lists them in reverse. The primary does not prune a
repository while it checks it.
"""

from __future__ import annotations

import math
import re
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ...common.notify import log
from ...common.runtime import Thread
from ...protocol.backups import INCOMPLETE_TAG, Failure, FailureReason, RepositoryAction, SnapshotInfo
from ...protocol.codec import short_text
from ..errors import BackupError
from ..restic import Restic

DAILY_BYTES = 256 << 20  # read from each repository, which bounds the cost of S3's egress
MAX_PARTS = 30  # one part is read each day, so a large repository exceeds DAILY_BYTES
_SNAPSHOT_COST = 64 << 10  # bytes; an allowance for the requests and the metadata of one snapshot
# A check makes about three requests per snapshot, and providers limit or charge them. A daily check is always allowed.
_BUCKET_SNAPSHOT_COST = 1 << 20

# All in seconds.
_DAY = 86400
_MAX_CREDIT = 6 * 3600  # of unused budget, with which a small repository is read after each backup
_IDLE_INTERVAL = 3000  # without a new backup, or after a check that did not finish
_TIMEOUT = _DAY


@dataclass(frozen=True, slots=True, kw_only=True)
class Rotation:
    """The progress of reading a repository. Times are Unix seconds."""

    part: int = 0  # the next part to read
    stored: int = 0  # bytes, when the rotation began
    budget_at: float = 0  # when the budget allows the next check
    checked_at: float = 0  # the last attempt
    newest_id: str = ""  # the newest backup at that time
    failure: Failure | None = None  # why the last check did not finish
    failing_since: float = 0
    drill_at: float = 0  # the last failed drill after which all data was read

    @property
    def parts(self) -> int:
        """The number of parts into which the repository's data is divided. Each check reads one part."""
        return min(max(math.ceil(self.stored / DAILY_BYTES), 1), MAX_PARTS)

    def is_due(self, newest: SnapshotInfo, now: float) -> bool:
        """Return whether to read the next part now. `newest` is the repository's newest backup."""
        has_changed = newest.id != self.newest_id and not self.failure
        has_budget = not now < self.budget_at <= now + _DAY
        return has_budget and (has_changed or abs(now - self.checked_at) >= _IDLE_INTERVAL)

    def advanced(self, snapshots: int, now: float, *, is_bucket: bool = False) -> Rotation:
        """Return the rotation after one part of a repository with this many snapshots was read."""
        cost = _BUCKET_SNAPSHOT_COST if is_bucket else _SNAPSHOT_COST
        days = min((self.stored / self.parts + snapshots * cost) / DAILY_BYTES, 1)
        budget_at = min(max(self.budget_at, now - _MAX_CREDIT), now) + days * _DAY
        return replace(self, part=(self.part + 1) % self.parts, budget_at=budget_at)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of a check or of a repair step."""

    damage: str = ""  # restic's first error
    broken_packs: tuple[str, ...] = ()
    is_intact: bool = False  # all data was read, without an error
    rotation: Rotation | None = None  # set if the rotation has advanced
    failure: Failure | None = None  # why the check or the repair did not finish


def check_next_part(restic: Restic, rotation: Rotation, snapshots: int, now: float) -> Outcome:
    """Check the structure, and read the next part of the data. Raises BackupError."""
    if rotation.part == 0:
        stats: dict[str, Any] = {}
        with suppress(BackupError):  # the check reports the cause
            restic.run("stats", "--json", "--no-lock", "--mode=raw-data", timeout=_TIMEOUT, on_message=stats.update)
        rotation = replace(rotation, stored=stats.get("total_size", rotation.stored))
    advanced = rotation.advanced(snapshots, now, is_bucket=restic.is_bucket)
    return replace(check(restic, rotation.part, rotation.parts), rotation=advanced)


def check(restic: Restic, part: int = 0, parts: int = 1) -> Outcome:
    """Check the structure, and read one part of the data.

    Damage is returned in the outcome. Raises BackupError if the check fails for another reason.
    """
    summary: dict[str, Any] = {}
    errors: list[str] = []

    def collect(message: Mapping[str, Any]) -> None:
        if message.get("message_type") == "summary":
            summary.update(message)
        elif len(errors) < 2:
            errors.append(str(message.get("message", "")))

    try:
        subset = f"--read-data-subset={part + 1}/{parts}"
        restic.run("check", "--json", "--no-lock", subset, timeout=_TIMEOUT, on_message=collect)
    except BackupError as error:
        if not summary.get("num_errors") or error.reason in (FailureReason.DENIED, FailureReason.INTERRUPTED):
            raise
        restic.probe()  # restic also counts a repository that it cannot open as an error
        first = "".join(errors).strip().partition("\n\n")[0].partition(": [")[0] or str(error)
        damage = short_text(re.sub(r"\b([0-9a-f]{8})[0-9a-f]{56}\b", r"\1", " ".join(first.split())))
        return Outcome(damage=damage, broken_packs=tuple(summary.get("broken_packs") or ()))
    return Outcome(is_intact=parts == 1)


def run_action(restic: Restic, action: RepositoryAction, scratch: str) -> Outcome:
    """Run CHECK or a repair step, with temporary files below `scratch`. Safe to repeat. Raises BackupError or OSError."""
    if action is RepositoryAction.CHECK:
        return check(restic)
    with tempfile.TemporaryDirectory(dir=scratch) as directory:  # `repair packs` saves copies in its working directory

        def run(*args: str) -> str:
            # The cache can have an intact copy of a damaged file.
            return restic.run(*args, "--no-cache", "--retry-lock=5m", timeout=_TIMEOUT, cwd=directory)

        run("repair", "index")
        if action is RepositoryAction.REPAIR_DATA:
            if packs := check(restic).broken_packs:
                run("repair", "packs", *packs)
        elif damaged := _changed_snapshots(run("repair", "snapshots", "--dry-run")):
            # Tag them first: afterwards, nothing distinguishes them from complete backups.
            run("tag", f"--add={INCOMPLETE_TAG}", *damaged)
            for line in run("repair", "snapshots", "--forget", f"--tag={INCOMPLETE_TAG}").splitlines():
                log(f"repair: {short_text(line)}")
    return Outcome()


def _changed_snapshots(dry_run: str) -> list[str]:
    """Return the IDs that `repair snapshots` would change. It has no JSON output; a forged line can only add a tag."""
    _, *fields = re.split(r"^snapshot ([0-9a-f]{8}) of ", dry_run, flags=re.M)
    reports = zip(fields[::2], fields[1::2], strict=True)
    return [name for name, report in reports if re.search(r"^would (save new|delete empty) snapshot", report, re.M)]


@dataclass(slots=True, kw_only=True)
class Job:
    """A check or a repair step that runs in the background."""

    session: str  # of the primary's lock; a successor may have pruned, which invalidates the outcome
    request_id: str = ""  # if an operator waits for it
    action: RepositoryAction = RepositoryAction.CHECK
    outcome: Outcome | None = None  # None while it runs


class Jobs:
    """The jobs of one destination, by volume. `on_done` is called in a job's thread when it has an outcome."""

    def __init__(self, on_done: Callable[[], None]) -> None:
        self.by_volume: dict[str, Job] = {}
        self._on_done = on_done

    @property
    def is_busy(self) -> bool:
        return any(job.outcome is None for job in self.by_volume.values())

    def finished(self, volume: str) -> Job | None:
        """Return the volume's job if it has an outcome, or None."""
        job = self.by_volume.get(volume)
        return job if job and job.outcome else None

    def start(self, volume: str, job: Job, work: Callable[[], Outcome]) -> None:
        """Run `work` in a new thread, and store its result or its failure in `job.outcome`."""

        def run() -> None:
            outcome = Outcome(failure=Failure(detail="an unexpected error; see the log of nexus-backup-manager"))
            try:
                outcome = work()
            except BackupError as error:
                outcome = Outcome(failure=error.failure)
            finally:
                job.outcome = outcome
                self._on_done()

        self.by_volume[volume] = job
        Thread(target=run, daemon=True).start()
