"""bench.backup: the speed of backups, and the recovery point and time after a database's host is destroyed."""

from __future__ import annotations

import json
import secrets
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import pytest

from fabfile.common.errors import NexusError
from fabfile.lab import engine, nodes
from fabfile.lab.power import LabPowerSwitch
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupReport
from nexus_agents.protocol.codec import decode
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress
from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.lab.replace import new_lab
from tests.e2e.support import backups
from tests.e2e.support.backups import VOLUME, CommitWriter, S3Server, sql
from tests.e2e.support.lab import Lab, eventually, service_host

WORK = tools.WORK / "backup"
_ROLES = {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
_DESTINATION = "offsite"
_TIMEOUT = 1800.0  # seconds for one step
_ROWS_PER_MB = 1000
_RANDOM_KB = " || ".join(["encode(sha512(float8send(random())), 'hex')"] * 8)
_CHECKSUM = "SELECT count(*), sum(hashtextextended(body, id)) FROM bulk;"
_NOTES = """The database has rows of 1 KB of random hexadecimal text, and receives up to 50 commits per second throughout.

- *volume.backup* is the whole command, including SSH. *plain restic* is `restic backup --stdin-from-command` with the same
  `pg_dump`, host and S3 server. Before a *full* backup, all rows are replaced.
- The host loses power while a scheduled backup is running, which is close to the worst case. The data that is lost grows
  with `every`: it is at most that interval plus the duration of one backup and about 10 s of scheduling delay.
- *serving again* lasts from the power loss until the first commit on the other host. It includes no time for the operator
  to react, and that host already has the image.
"""


@dataclass(frozen=True, slots=True)
class Timing:
    """The seconds that each tool took for the same backup."""

    nexus: float
    restic: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """The result of losing the host.

    Attributes:
        expected: The number of commits that were acknowledged before the restored backup began.
        missing: How many of them the restored database lacks.
        is_intact: Whether the bulk data has the same checksum as before.
        lost_seconds: The age of the oldest lost commit at the time of the power loss.
    """

    expected: int
    missing: int
    is_intact: bool
    lost_seconds: float
    down_seconds: float


def measure(megabytes: int, every: int, runs: int, progress: Progress) -> tuple[list[str], bool]:
    """Replace the lab and run the benchmark. Return the parts of the Markdown section, and whether all goals are met.

    Args:
        every: The seconds between scheduled backups.

    Raises:
        NexusError: A step failed, or a requirement is missing.
    """
    try:
        with new_lab(WORK, progress) as lab, backups.s3_server() as s3:
            benchmark = _Benchmark(lab, s3, progress)
            with CommitWriter(lab, benchmark.host) as writer:
                timings = benchmark.time_backups(megabytes, runs)
                size = sql(lab, benchmark.host, "SELECT pg_database_size('postgres') / 1000000;")
                recovery = benchmark.lose_host(writer, every)
    except (AssertionError, pytest.skip.Exception) as error:
        raise NexusError(f"bench.backup failed: {error}") from error
    parts, goals_met = render(timings, recovery)
    setup = f"{machine.size()}. PostgreSQL with {size} MB, dumped to SeaweedFS every {every} s. Rounds: {runs}.\n"
    return [setup, *parts, _NOTES], goals_met


def render(timings: Mapping[str, Sequence[Timing]], recovery: Recovery) -> tuple[list[str], bool]:
    """Return the table and the list of goals, and whether all goals are met."""
    goals: list[tuple[str, float, float]] = [
        (f"none of the {recovery.expected} commits from before the backup is missing", 0, recovery.missing),
        ("no table differs from its checksum", 0, int(not recovery.is_intact)),
        ("at most 900 s of data lost", 900, recovery.lost_seconds),
        ("serving again within 120 s", 120, recovery.down_seconds),
    ]
    rows = []
    for kind, runs in timings.items():
        rows.append([kind, "volume.backup", format_number(statistics.median(run.nexus for run in runs))])
        rows.append([kind, "plain restic", format_number(statistics.median(run.restic for run in runs))])
        ratio = statistics.median(run.nexus / run.restic for run in runs)
        goals.append((f"{kind} backup within 1.2 times plain restic", 1.2, ratio))
    lines = "".join(goal_line(*goal, more_is_better=False) for goal in goals)
    return [table(("backup", "tool", "median s"), rows), lines], all(value <= limit for _, limit, value in goals)


def _timed(action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    return time.monotonic() - started


class _Benchmark:
    """Deploys the database and runs the measurements. `host` is the worker on which the database starts."""

    def __init__(self, lab: Lab, s3: S3Server, progress: Progress) -> None:
        self._lab, self._s3, self._progress, self._password = lab, s3, progress, secrets.token_hex(16)
        progress("bench.backup: deploying")
        s3.store_keys(lab)
        self._service = backups.postgres_service(lab, ("w1", "w2"), {"keep": "7d"})
        self._deploy(every="1d")
        self.host = service_host(lab, "db")
        self._await_backup(since=0)  # the first scheduled one must not overlap a measurement

    def time_backups(self, megabytes: int, runs: int) -> dict[str, list[Timing]]:
        """Time full and incremental backups. The tools take turns to go first."""
        dump = " ".join(self._service["backup"])
        actions = {
            "nexus": lambda: self._lab.inv_ok("volume.backup", VOLUME, "--yes", timeout=_TIMEOUT, new_interpreter=True),
            "restic": lambda: self._restic(f"backup --stdin-from-command -- docker exec nexus-svc-db {dump}"),
        }
        timings: dict[str, list[Timing]] = {"full": [], "incremental": []}
        self._restic("init")
        for number in range(runs):
            self._progress(f"bench.backup: round {number + 1}/{runs}: writing {megabytes} MB")
            self._fill(megabytes * _ROWS_PER_MB)
            for kind, results in timings.items():
                timing = Timing(**{tool: _timed(actions[tool]) for tool in sorted(actions, reverse=bool(number % 2))})
                self._progress(f"  {kind}: volume.backup {timing.nexus:.1f} s, plain restic {timing.restic:.1f} s")
                results.append(timing)
        return timings

    def lose_host(self, writer: CommitWriter, every: int) -> Recovery:
        """Let one scheduled backup finish, cut the power during the next, and restore on the other worker."""
        lab, target, since = self._lab, "w2" if self.host == "w1" else "w1", time.time()
        checksum = sql(lab, self.host, _CHECKSUM)
        power = LabPowerSwitch(engine.ensure_engine(nodes.STATE_DIRECTORY, self._progress))
        self._progress("bench.backup: waiting for two scheduled backups")
        self._deploy(every=f"{every}s")
        self._await_backup(since)
        last = self._report().results[_DESTINATION]
        eventually(lambda: (self._report().running_since or 0) > last.at, _TIMEOUT)
        time.sleep(last.duration / 2)
        lost_at = time.time()
        power.power_off(self.host)
        restore = lab.inv("volume.restore", VOLUME, "--host", target, "--yes", "--json", timeout=_TIMEOUT)
        self._progress(restore.stderr)
        assert restore.returncode == 0, "volume.restore failed"
        with CommitWriter(lab, target) as resumed:
            resumed.await_more(1)
        stored, expected = (
            backups.stored_rows(lab, target),
            writer.committed_before(json.loads(restore.stdout)["backup"]["at"]),
        )
        assert expected, "nothing was committed before the backup"
        return Recovery(
            expected=len(expected),
            missing=len(expected - stored),
            is_intact=sql(lab, target, _CHECKSUM) == checksum,
            lost_seconds=lost_at - min((at for n, at in writer.committed.items() if n not in stored), default=lost_at),
            down_seconds=min(resumed.committed.values()) - lost_at,
        )

    def _deploy(self, every: str) -> None:
        self._service["volumes"][0]["backup"]["every"] = every
        destinations = {_DESTINATION: self._s3.destination()}
        backups.write_project(self._lab, roles=_ROLES, backups=destinations, services={"db": self._service})
        self._lab.deploy_accepting_risks()  # the interval may be longer

    def _fill(self, rows: int) -> None:
        # Without the vacuum and the checkpoint, the first dump would pay for that work.
        statements = f"""
            DROP TABLE IF EXISTS bulk;
            CREATE TABLE bulk AS SELECT id, {_RANDOM_KB} AS body FROM generate_series(1, {rows}) AS id;
            ALTER TABLE bulk ADD PRIMARY KEY (id);
            VACUUM ANALYZE bulk;
            CHECKPOINT;"""  # noqa: S608
        sql(self._lab, self.host, statements)

    def _restic(self, arguments: str) -> str:
        variables = f"AWS_ACCESS_KEY_ID={self._s3.access_key} AWS_SECRET_ACCESS_KEY={self._s3.secret_key}"
        command = f"/usr/local/lib/nexus/restic --quiet --repo s3:{self._s3.url}/plain {arguments}"
        return self._lab.run(self.host, "sh", stdin=f"{variables} RESTIC_PASSWORD={self._password} {command}\n")

    def _report(self) -> BackupReport:
        time.sleep(0.5)  # frequent queries would slow down the backup
        return decode(BackupReport, self._lab.consul("m1", f"kv get {keys.BACKUP_REPORTS.of(self.host, VOLUME)}"))

    def _await_backup(self, since: float) -> None:
        def has_succeeded() -> bool:
            snapshot = self._report().results[_DESTINATION].snapshot
            return snapshot is not None and snapshot.at > since

        eventually(has_succeeded, _TIMEOUT, self._report)
