"""Restore a database to any second: across failovers, after other restores, and with a damaged or blocked archive."""

from __future__ import annotations

import gzip
import json
import random
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.lab.compose import container_name
from nexus_agents.backups.restic import BINARY
from nexus_agents.protocol.backups import tag_value
from tests.e2e.postgres_backups.test_backups import report
from tests.e2e.support.lab import ROOT, eventually
from tests.e2e.support.postgres import SECONDS, Postgres, Writer, lab_docker
from tests.e2e.support.postgres_shell import make_shell
from tests.e2e.support.recovery_points import Single, as_option, next_second, ranges, single_server, wait_for_open_range

# PostgreSQL accepts both, but cannot load their dump.
WITHOUT_A_DUMP = """CREATE EXTENSION unaccent;
CREATE FUNCTION plain(text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT unaccent($1)';
CREATE TABLE people (n text, p text GENERATED ALWAYS AS (plain(n)) STORED); INSERT INTO people VALUES ('Zoë');
CREATE TABLE bookings (at timestamptz CHECK (at > now())); INSERT INTO bookings VALUES (now() + '1 ms')"""


@pytest.fixture(scope="module")
def single(postgres_cluster: Postgres) -> Iterator[Single]:
    with single_server(postgres_cluster) as server:
        server.sql(WITHOUT_A_DUMP)
        yield server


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
    section = (ROOT / "docs/reference/restores.md").read_text().partition("## Recover PostgreSQL without Nexus Ops")[2]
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
    for _ in range(3):
        single.switch_segments(1)
        single.ship()
    # Several batches can start with the same segment, and only the last of them has all of it.
    snapshots = json.loads(single.restic("snapshots --json --tag kind=wal"))
    last_by_segment = {tag_value(each["tags"], "first"): each["id"] for each in snapshots}
    single.restic(f"forget {list(last_by_segment.values())[-2]}")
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
        eventually(lambda: single.continuous_health()["reason"] == "gap", 60)  # long before the backup is overdue
        status = lab.inv("status")
        assert (status.returncode, "a part of the write-ahead log is lost" in " ".join(status.stdout.split())) == (1, True)
    finally:
        lab.run(host, "systemctl start nexus-backup-server")
    wait_for_open_range(single.database, single.volume, after=moment)
    assert len(ranges(single.database, single.volume)) == before + 1
    assert "cannot restore the time between" in " ".join(lab.inv("volume.list").stderr.split())
    result = lab.inv("volume.download", single.volume, str(tmp_path / "old.gz"), "--at", as_option(moment))
    dump = report(single.database, "volume.backups", single.volume)["backups"][-1]["id"][:8]
    assert (result.returncode, f"--at {dump}" in result.stderr, "nearest later" in result.stderr) == (1, True, True)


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
