"""Restore a database at the worst moments: around a large migration or a DROP DATABASE, and with an unreadable archive."""

from __future__ import annotations

import gzip
import json
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.postgres import SERVER
from fabfile.session.facts.paths import AGENT_ZIPAPP
from tests.e2e.postgres_backups.test_backups import report
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.postgres import CLIENT, SECONDS, Postgres, Writer
from tests.e2e.support.recovery_points import Single, as_option, next_second, ranges, single_server, wait_for_open_range

# Each repetition fills a segment of 16 MB, and lets the server recycle the old ones.
FILL_SEGMENT = "SELECT pg_logical_emit_message(false, 'test', repeat('x', 16 << 20));"
LARGE_MIGRATION = "CREATE TABLE large AS SELECT n, repeat(md5(n::text), 30) FROM generate_series(1, 600000) AS n"


@pytest.fixture(scope="module")
def single(postgres_cluster: Postgres) -> Iterator[Single]:
    with single_server(postgres_cluster) as server:
        yield server


def deploy_app(single: Single, release: str, command: str = "exec sleep infinity") -> tuple[int, str]:
    """Deploy the service `app` with SQL as its release command, and return the exit code and the messages."""
    psql = ["sh", "-c", 'psql -v ON_ERROR_STOP=1 "$DATABASE_URL" -c "$0"', release]
    app: dict[str, Any] = CLIENT | {
        "replicas": 1,
        "database": single.name,
        "release": psql,
        "command": ["sh", "-c", command],
    }
    single.database.configure(**{single.name: single.entry, "app": app})
    result = single.database.lab.inv("service.deploy", "--yes", timeout=SECONDS)
    print(result.stdout, result.stderr)
    return result.returncode, result.stderr


def restore_to_printed_time(single: Single, messages: str) -> str:
    """Restore to the `--at` in a hint, wait for the new base, and return the command's output."""
    [time_before], started = re.findall(r"--at '([^']+)'", messages), time.time()
    output = single.database.lab.inv_ok("volume.restore", single.volume, "--at", time_before, "--yes", timeout=SECONDS)
    wait_for_open_range(single.database, single.volume, after=started)
    eventually(lambda: any(each["start"] > started for each in ranges(single.database, single.volume)), SECONDS)
    return output


def test_time_before_a_large_migration_has_the_last_writes(single: Single) -> None:
    single.sql("CREATE TABLE orders AS SELECT generate_series(1, 1234) AS id")
    code, messages = deploy_app(single, f"{LARGE_MIGRATION}; DROP TABLE orders; COMMIT; SELECT 1 / 0")
    assert code == 1
    restore_to_printed_time(single, messages)
    assert single.sql("SELECT count(*), to_regclass('large') FROM orders") == "1234|"


def test_next_deploy_repeats_the_undone_migration_once(single: Single) -> None:
    lab, runs = single.database.lab, "SELECT count(*) FROM runs"
    assert deploy_app(single, "CREATE TABLE IF NOT EXISTS runs (id serial)")[0] == 0
    assert single.sql("SELECT to_regclass('large')") == ""  # a failed migration that the deploy replaces stays undone
    # The new version crashes while the row `outage` exists.
    release = "ALTER TABLE runs ADD IF NOT EXISTS note text; INSERT INTO runs DEFAULT VALUES"
    command = """[ "$(psql -At "$DATABASE_URL" -c 'SELECT count(*) FROM outage')" = 0 ] && exec sleep infinity"""
    single.sql("CREATE TABLE outage AS SELECT 1; GRANT ALL ON outage TO app")
    code, messages = deploy_app(single, release, command)
    assert (code, single.sql(runs)) == (1, "1")

    assert "release command of app" in restore_to_printed_time(single, messages)
    single.sql("DELETE FROM outage")
    before = next_second()
    assert single.sql(runs) == "0"
    assert (deploy_app(single, release, command)[0], single.sql("SELECT count(*), max(note) FROM runs")) == (0, "1|")
    assert "nothing changed" in deploy_app(single, release, command)[1]

    # This time, the version whose migration is undone keeps running.
    single.restore(before)
    lab.inv_ok("service.restart", "app", "--yes")
    assert single.sql(runs) == "0"
    assert (deploy_app(single, release, command)[0], single.sql(runs)) == (0, "1")
    assert "nothing changed" in deploy_app(single, release, command)[1]

    after = next_second()
    assert "release command" not in lab.inv_ok(*single.restore_arguments(after), timeout=SECONDS)
    assert "nothing changed" in deploy_app(single, release, command)[1]
    wait_for_open_range(single.database, single.volume, after=time.time())


def test_second_before_a_drop_has_the_database_and_its_sequences(single: Single) -> None:
    single.sql("CREATE SEQUENCE numbers START 500; SELECT nextval('numbers')")
    moment = single.note("before-the-drop")
    single.sql("SELECT setval('numbers', 1); \\connect postgres\nDROP DATABASE app WITH (FORCE)")
    assert "before-the-drop" in single.restore(moment)
    assert int(single.sql("SELECT nextval('numbers')")) > 500


def test_time_during_a_drop_is_refused_with_one_that_works(single: Single, tmp_path: Path) -> None:
    lab, checkpointer = single.database.lab, f"docker top nexus-svc-{single.name} | awk '/checkpointer/ {{ print $2 }}'"
    single.sql("CREATE DATABASE second; \\connect second\nCREATE TABLE kept AS SELECT 'last write'")
    lab.run("w1", f"kill -STOP $({checkpointer})")  # the statement waits for a checkpoint
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(single.sql, "DROP DATABASE second")
            eventually(lambda: single.sql("SELECT datconnlimit FROM pg_database WHERE datname = 'second'") == "-2", 60)
            moment = single.note("during-the-drop")
        finally:
            lab.run("w1", f"kill -CONT $({checkpointer})")

    file = tmp_path / "dump.gz"
    download = lab.inv("volume.download", single.volume, str(file), "--at", as_option(moment), timeout=SECONDS)
    restore = lab.inv(*single.restore_arguments(moment), timeout=SECONDS)
    assert (download.returncode, restore.returncode, file.exists()) == (1, 1, False)
    assert "during-the-drop" in single.sql("TABLE notes")
    [last], [same] = (re.findall(r"--at '([^']+)'", result.stderr) for result in (download, restore))
    assert last == same
    lab.inv_ok("volume.download", single.volume, str(file), "--at", last, timeout=SECONDS)
    assert b"last write" in gzip.decompress(file.read_bytes())


def test_unreadable_archive_never_gives_a_dump_unasked(single: Single, tmp_path: Path) -> None:
    lab, archive = single.database.lab, f"/srv/backups/wal-{single.volume}/snapshots"
    dump = report(single.database, "volume.backup", single.volume)["backups"][0]["id"]
    moment = single.note("after-the-dump")
    lab.run(single.repository_host, f"mv {archive} {archive}.away && ln -s snapshots {archive}")  # every request fails
    try:
        exact, latest = (
            lab.inv("volume.restore", single.volume, "--at", at, "--yes") for at in (as_option(moment), "latest")
        )
        risk = f"unreadable:{single.volume}:local"
        file = str(tmp_path / "dump.gz")
        saved = report(single.database, "volume.download", single.volume, file, "--at", "latest", "--accept-risk", risk)
    finally:
        lab.run(single.repository_host, f"rm {archive} && mv {archive}.away {archive}")
    assert (exact.returncode, f"--at {dump[:8]}" in exact.stderr) == (1, True), exact.stderr
    assert (latest.returncode, f"--accept-risk {risk}" in latest.stderr) == (1, True), latest.stderr
    assert (saved["backup"]["id"], "after-the-dump" in single.sql("TABLE notes")) == (dump, True)
    wait_for_open_range(single.database, single.volume, after=moment)


def take_base_while(lab: Lab, host: str, volume: str, write: Callable[[], object]) -> None:
    """Take a base backup, which pauses in its middle while `write` runs."""
    upload = "'[s]tdin-filename=base.tar'"
    with ThreadPoolExecutor() as pool:
        base = f"python3 -I {AGENT_ZIPAPP} backups base {volume} --scheduled --to=local </dev/null 2>&1 | tail -n 1"
        result = pool.submit(lab.run, host, base)
        lab.run(
            host, f"timeout {SECONDS} sh -c 'until pgrep -x pg_basebackup; do sleep 0.01; done' && pkill -STOP -f {upload}"
        )
        try:
            write()
            lab.run(host, "pgrep -x pg_basebackup")
        finally:
            lab.run(host, f"pkill -CONT -f {upload}")
        assert "base_failure" not in json.loads(result.result())["result"], result.result()


def write_256_mb(sql: Callable[[str], str], lab: Lab, host: str, volume: str) -> None:
    """Write four times the 64 MB that the server retains. It waits for the uploads, so that a slow machine loses none."""
    key = f"nexus/backups/reports/{host}/{volume}/archive/local"

    def wait_for_upload(segment: str) -> None:
        eventually(lambda: json.loads(lab.inv_ok("consul", "--", "kv", "get", key))["next_segment"] >= segment, 60)

    for _ in range(8):
        sql(f"{FILL_SEGMENT * 2} CHECKPOINT")
        wait_for_upload(sql("SELECT pg_walfile_name(pg_current_wal_lsn() - (16 << 20))").strip())


def test_base_of_a_busy_server_restores(single: Single) -> None:
    lab, started = single.database.lab, time.time()
    take_base_while(lab, "w1", single.volume, lambda: write_256_mb(single.sql, lab, "w1", single.volume))
    moment = single.note("after-the-base")
    single.note("too-late")
    base = json.loads(single.restic("snapshots --json --tag kind=base"))[-1]["id"]
    assert report(single.database, *single.restore_arguments(moment))["backup"]["id"] == base
    assert single.sql("TABLE notes").split()[-1] == "after-the-base"
    assert any(each["start"] < started and each["end"] >= moment for each in ranges(single.database, single.volume))


def test_base_of_a_busy_standby_restores(database: Postgres) -> None:
    lab = database.lab
    wait_for_open_range(database, "db-data")
    host = next(v["host"] for v in json.loads(lab.inv("volume.list", "--json").stdout) if v["name"] == "db-data")
    if database.leader() == host:
        lab.inv_ok("postgres.switchover", "db", "--yes", timeout=SECONDS)
    settings = {"wal_keep_size": "64MB", "min_wal_size": "32MB", "max_wal_size": "32MB"}
    changes = "".join(f"ALTER SYSTEM SET {name} = '{value}';" for name, value in settings.items())
    local_psql = ("psql", "-h", "/run/postgresql", "-U", "nexus_admin", "template1")
    database.in_member(host, *local_psql, stdin=f"{changes} SELECT pg_reload_conf()")

    def sql(text: str) -> str:
        return database.in_member(host, *SERVER, "admin", "-XqAt", stdin=text)

    try:
        with Writer(database) as writer:
            started = time.time()
            take_base_while(lab, host, "db-data", lambda: write_256_mb(sql, lab, host, "db-data"))
            before = set(writer.acknowledged)
            moment = next_second()
            writer.wait_for_rows(30)
    finally:
        database.in_member(host, *local_psql, stdin="ALTER SYSTEM RESET ALL; SELECT pg_reload_conf()")
    assert any(each["start"] < started and each["open"] for each in ranges(database, "db-data"))
    # The base was taken with these settings, and the restored database must not keep them.
    lab.inv_ok("volume.restore", "db-data", "--at", as_option(moment), "--yes", timeout=SECONDS)
    database.wait_ready()
    for node in database.workers:
        database.in_member(node, *local_psql, stdin="ALTER SYSTEM RESET ALL; SELECT pg_reload_conf()")
    missing = writer.missing()
    assert (missing & before, bool(missing)) == (set(), True)
    wait_for_open_range(database, "db-data", after=time.time())
