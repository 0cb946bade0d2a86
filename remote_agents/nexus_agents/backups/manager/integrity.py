"""Read the stored data in rotation, and repair a repository as restic's troubleshooting guide describes.

A check takes no lock and has its own thread, so it delays neither backups nor their confirmation. That is safe because a
backup writes data, index and snapshot in this order, and a check lists them in reverse. The primary does not prune a
repository while it checks it.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ...common.notify import log
from ...common.runtime import Thread
from ...protocol.backups import INCOMPLETE_TAG, Failure, FailureReason, RepositoryAction
from ...protocol.codec import short_text
from ...protocol.ledgers import Rotation
from ..errors import BackupError
from ..restic import Restic

_TIMEOUT = 86400  # seconds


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
