"""Restore a database to any second: across failovers, after other restores, and with a damaged or blocked archive."""

from __future__ import annotations

import gzip
import json
import random
import re
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from secrets import token_hex

import pytest
import yaml

from fabfile.lab.compose import container_name
from nexus_agents.backups.restic import BINARY
from tests.e2e.postgres.test_backups import report
from tests.e2e.support.lab import ROOT, eventually, remove_volumes
from tests.e2e.support.postgres import SECONDS, Postgres, Writer, lab_docker
from tests.e2e.support.postgres_shell import make_shell
from tests.e2e.support.recovery_points import as_option, next_second, ranges, wait_for_open_range

# PostgreSQL accepts both, but cannot load their dump.
WITHOUT_A_DUMP = """CREATE EXTENSION unaccent;
CREATE FUNCTION plain(text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT unaccent($1)';
CREATE TABLE people (n text, p text GENERATED ALWAYS AS (plain(n)) STORED); INSERT INTO people VALUES ('Zoë');
CREATE TABLE bookings (at timestamptz CHECK (at > now())); INSERT INTO bookings VALUES (now() + '1 ms')"""


@dataclass(frozen=True)
class Single:
    """A single server that retains little WAL, and has the table `notes` and the schemas `WITHOUT_A_DUMP`."""

    database: Postgres
    name: str

    @property
    def volume(self) -> str:
        return f"{self.name}-data"

    @property
    def repository_host(self) -> str:
        return str(yaml.safe_load(self.database.lab.inventory.read_text())["backups"]["local"]["host"])

    def sql(self, text: str) -> str:
        psql = "bash /usr/local/lib/nexus-postgres/server.sh admin -XqAt -v ON_ERROR_STOP=1"
        return self.database.lab.run("w1", f"docker exec -i nexus-svc-{self.name} {psql}", stdin=text).strip()

    def note(self, value: str) -> int:
        """Add a row, and return a second after it."""
        self.sql(f"INSERT INTO notes VALUES ('{value}')")  # noqa: S608
        return next_second()

    def restore_arguments(self, moment: int) -> tuple[str, ...]:
        return "volume.restore", self.volume, "--at", as_option(moment), "--yes"

    def restore(self, moment: int) -> list[str]:
        """Restore it, wait for its new base, and return the notes."""
        started = time.time()
        print(self.database.lab.inv_ok(*self.restore_arguments(moment), timeout=SECONDS))
        eventually(lambda: any(each["start"] > started for each in ranges(self.database, self.volume)), SECONDS)
        return self.sql("TABLE notes").split()

    def restic(self, arguments: str) -> str:
        variables = self.database.lab.inv("volume.key", self.volume, "--from", "local").stdout.replace("/volume-", "/wal-")
        return self.database.lab.run(self.repository_host, "sh", stdin=f"{variables}{BINARY} --no-cache {arguments}")

    def switch_segments(self, count: int) -> None:
        self.sql("SELECT pg_logical_emit_message(true, 'test', ''); SELECT pg_switch_wal(); CHECKPOINT;" * count)

    def ship(self) -> None:
        self.database.lab.inv_ok("chaos.restore-volume", self.volume, "--dry-run")


@pytest.fixture(scope="module")
def single(postgres_cluster: Postgres) -> Iterator[Single]:
    server = Single(postgres_cluster, f"pg{token_hex(3)}")
    parameters = {"wal_keep_size": "64MB", "min_wal_size": "32MB", "max_wal_size": "32MB"}
    postgres_cluster.deploy(
        **{server.name: {"postgres": {"version": 17, "parameters": parameters}, "labels": {"host": "w1"}}}
    )
    server.sql(f"CREATE TABLE notes (value text); {WITHOUT_A_DUMP}")
    wait_for_open_range(postgres_cluster, server.volume)
    yield server
    postgres_cluster.configure()
    postgres_cluster.lab.deploy_accepting_risks()
    copies = postgres_cluster.lab.run("w1", "ls /var/lib/nexus-volumes").split()
    remove_volumes(postgres_cluster.lab, *sorted((name for name in copies if name.startswith(server.name)), reverse=True))


def test_each_time_means_the_history_that_was_live_then(single: Single) -> None:
    lab = single.database.lab
    first, second = single.note("a"), single.note("b")
    assert "--at" in lab.inv("volume.restore", single.volume, "--yes").stderr

    lab.kill_at("replaying the write-ahead log", *single.restore_arguments(first))
    assert single.sql("TABLE notes").split() == ["a", "b"]
    assert single.restore(first) == ["a"]
    third = single.note("c")
    assert single.restore(second) == ["a", "b"]
    assert single.restore(third) == ["a", "c"]
    assert single.sql("SELECT p, count(*) FROM people, bookings GROUP BY p") == "Zoe|1"


def test_dump_that_does_not_load_is_only_a_risk(single: Single) -> None:
    lab = single.database.lab
    lab.inv_ok("volume.backup", single.volume)
    drill = report(single.database, "chaos.restore-volume", single.volume, "--yes")
    assert (drill["verdict"], drill["dump"]["reason"]) == ("PASS", "load-failed")
    assert f"only the continuous backup can restore {single.volume}" in " ".join(lab.inv("doctor").stdout.split())
    lab.inv_ok("volume.list")


def test_guide_recovers_with_only_restic_and_postgres(single: Single, tmp_path: Path) -> None:
    moment = single.note("manual")
    expected = single.sql("TABLE notes")
    single.note("too-late")
    single.ship()
    base = json.loads(single.restic("snapshots --json --tag kind=base"))[-1]
    for path in (BINARY, f"/srv/backups/wal-{single.volume}"):
        lab_docker().run("cp", f"{container_name(single.repository_host)}:{path}", str(tmp_path))
    section = (ROOT / "docs/guides/point-in-time.md").read_text().partition("## Recover without Nexus Ops")[2]
    (tmp_path / "guide.sh").write_text(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[-1])
    subprocess.run(["chmod", "-R", "a+rX", tmp_path], check=True)
    variables = report(single.database, "volume.key", single.volume) | {
        "RESTIC_REPOSITORY": f"/given/wal-{single.volume}",
        "BASE": base["id"],
        "CHAIN": next(tag for tag in base["tags"] if tag.startswith("chain=")).partition("=")[2],
        "TARGET": as_option(moment),
    }
    output = make_shell(given=tmp_path)(f"""
        install -d -o postgres /tmp/manual && cd /tmp/manual
        export PATH=$PATH:/given HOME=/tmp/manual {" ".join(f"{name}='{value}'" for name, value in variables.items())}
        setpriv --reuid=postgres --regid=postgres --init-groups bash -e /given/guide.sh >&2
        psql -h "$PWD" -p 5544 -U nexus_admin app -Atc 'TABLE notes'
    """)
    assert output.strip() == expected


def test_lost_segment_fails_and_changes_nothing(single: Single) -> None:
    lost = ""
    for _ in range(3):
        single.switch_segments(1)
        single.ship()
        lost = lost or json.loads(single.restic("snapshots --json --tag kind=wal"))[-1]["id"]
    single.restic(f"forget {lost}")
    moment = single.note("after-the-loss")
    single.note("latest")
    result = single.database.lab.inv(*single.restore_arguments(moment), timeout=SECONDS)
    assert (result.returncode != 0, "has lost a part" in result.stderr) == (True, True), result.stderr
    assert "latest" in single.sql("TABLE notes")
    wait_for_open_range(single.database, single.volume, after=moment)


def test_blocked_destination_leaves_a_gap_and_fills_no_disk(single: Single, tmp_path: Path) -> None:
    lab, host = single.database.lab, single.repository_host
    lab.inv_ok("volume.backup", single.volume)
    before = len(ranges(single.database, single.volume))
    lab.run(host, "systemctl stop nexus-backup-server")
    try:
        single.switch_segments(20)
        moment = single.note("in-the-gap")
        assert int(single.sql("SELECT count(*) FROM pg_ls_waldir()")) < 12
    finally:
        lab.run(host, "systemctl start nexus-backup-server")
    wait_for_open_range(single.database, single.volume, after=moment)
    assert len(ranges(single.database, single.volume)) == before + 1
    result = lab.inv("volume.download", single.volume, str(tmp_path / "old.gz"), "--at", as_option(moment), "--json")
    assert (json.loads(result.stdout)["backup"]["kind"], "outside the ranges" in result.stderr) == ("dump", True)


def test_one_range_covers_the_loss_of_each_host(database: Postgres, tmp_path: Path) -> None:
    wait_for_open_range(database, "db-data")
    with Writer(database) as writer:
        table = writer.table
        database.sql(f"ALTER TABLE {table} ADD at numeric DEFAULT extract(epoch FROM clock_timestamp())")
        start = next_second()
        for host in database.workers:
            with database.powered_off(host):
                database.leader()
                writer.wait_for_rows(50)
            database.wait_converged()
        end = int(time.time())
    assert ranges(database, "db-data")[-1]["start"] < start
    inserted = dict(line.split("|") for line in database.sql(f"TABLE {table}").split())
    offset = time.time() - time.monotonic()
    for moment in sorted(random.sample(range(start, end), 10)):
        file = tmp_path / f"{moment}.gz"
        saved = report(database, "volume.download", "db-data", str(file), "--at", as_option(moment))["backup"]
        content = gzip.decompress(file.read_bytes()).decode().partition(f"COPY public.{table} ")[2].partition("\\.")[0]
        restored = {line.partition("\t")[0] for line in content.splitlines()[1:]}
        assert (saved["kind"], saved["at"]) == ("base", moment)
        assert {row for row, at in writer.acknowledged.items() if at + offset < moment} <= restored
        assert restored <= {row for row, at in inserted.items() if float(at) < moment}

    database.lab.inv_ok("volume.restore", "db-data", "--at", as_option(moment), "--yes", timeout=SECONDS)
    assert set(database.sql(f"SELECT id FROM {table}").split()) == restored  # noqa: S608
    wait_for_open_range(database, "db-data", after=time.time())
