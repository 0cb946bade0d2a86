"""chaos.kill-database, and the other drills beside a replicated database."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import SECONDS, Postgres

_SCRATCH = "SELECT datname FROM pg_database WHERE datname LIKE 'nexus_drill%'"
_SIGNAL_SENDERS = "COPY (SELECT pid FROM pg_stat_replication) TO PROGRAM 'for pid in $(cat); do kill -{} $pid; done';"
# The drill refuses standbys that already lag, so the delay starts once they have its table.
_AWAIT_FIRST_ROW = """SET statement_timeout = '120s';
DO $$ DECLARE created pg_lsn; BEGIN
  WHILE NOT EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'INSERT INTO numbers%') LOOP
    PERFORM pg_sleep(0.02), pg_stat_clear_snapshot();
  END LOOP;
  created := pg_current_wal_lsn();
  WHILE EXISTS (SELECT FROM pg_stat_replication WHERE write_lsn < created) LOOP PERFORM pg_sleep(0.02); END LOOP;
END $$;
"""


def set_synchronous(database: Postgres, is_on: bool) -> None:
    database.in_member(database.leader(), "patronictl", "edit-config", "--force", "--set", f"synchronous_mode={is_on}")
    eventually(lambda: bool(database.admin_sql("SHOW synchronous_standby_names")) == is_on, SECONDS, database.members)
    database.wait_ready()


@contextmanager
def delayed_asynchronous_replication(database: Postgres) -> Iterator[None]:
    try:
        set_synchronous(database, False)
        with ThreadPoolExecutor() as pool:
            pool.submit(database.admin_sql, _AWAIT_FIRST_ROW + _SIGNAL_SENDERS.format("STOP"))
            eventually(lambda: bool(database.admin_sql("SELECT pid FROM pg_stat_activity WHERE query LIKE 'DO %'")))
            yield
    finally:
        database.admin_sql(_SIGNAL_SENDERS.format("CONT"))
        set_synchronous(database, True)


def test_drill_passes_and_drops_its_database(database: Postgres) -> None:
    leader = database.leader()
    record = run_drill(database.lab, "kill-database")
    assert (record["hosts"], record["rows"]["missing"], record["rows"]["failovers"]) == ([leader], 0, 1)
    assert database.leader() != leader
    assert database.sql(_SCRATCH) == ""


def test_drill_fails_if_replication_is_asynchronous_and_delayed(database: Postgres) -> None:
    with delayed_asynchronous_replication(database):
        record = run_drill(database.lab, "kill-database", code=1)
    assert 0 < record["rows"]["missing"] < record["rows"]["acknowledged"], record
    assert database.sql(_SCRATCH) == ""


def test_killed_drill_leaves_no_fault_and_no_database(database: Postgres) -> None:
    leader = database.leader()
    with database.lab.start_inv("chaos.kill-database", "--yes", "--ttl", "40") as drill:
        try:
            database.lab.eventually(leader, "docker ps --quiet --filter status=paused | grep .")
        finally:
            drill.kill()
    database.wait_converged()
    eventually(lambda: database.sql(_SCRATCH) == "")


def test_gameday_takes_down_the_leader_only_in_its_own_drill(database: Postgres) -> None:
    only = "kill-service,kill-database,stop-docker"
    rows = json.loads(database.lab.inv("chaos.gameday", "--only", only, "--dry-run", "--json").stdout)
    assert [row for row in rows if row["target"] == "skipped"] == []
    assert [row["drill"] for row in rows if "fails over: db" in row["target"]] == ["kill-database"]


def test_drill_on_the_host_of_a_standby_passes(database: Postgres) -> None:
    leader = database.leader()
    run_drill(database.lab, "partition", "--target", "one")
    assert database.leader() == leader


def test_host_drill_counts_rows_and_ends_when_all_members_are_back(database: Postgres) -> None:
    record = run_drill(database.lab, "stop-host", "--target", database.leader())
    assert (record["rows"]["missing"], record["rows"]["failovers"]) == (0, 1)
    database.lab.inv_ok("status")
