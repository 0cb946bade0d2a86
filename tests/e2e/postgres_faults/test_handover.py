"""A leader that runs but cannot serve is reported, and hands over only if that helps."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import SECONDS, Postgres, Writer
from tests.e2e.support.postgres_faults import allow_handover, at_process_limit, frozen, full_disk, hung, small_disks


@pytest.fixture(scope="module", autouse=True)
def _disks(postgres_cluster: Postgres) -> Iterator[None]:
    with small_disks(postgres_cluster):
        yield


def wait_for_status(database: Postgres, text: str) -> None:
    eventually(lambda: text in " ".join(database.lab.inv("status").stdout.split()), 120, database.members)


def wait_for_leader(database: Postgres, node: str, since: float) -> None:
    eventually(lambda: database.members()[node]["is_writable"], 120, database.members)
    database.sql("CREATE TEMPORARY TABLE t AS SELECT 1")
    print(f"a new client wrote after {time.monotonic() - since:.0f} s")


def test_hung_leader_hands_over_once_in_ten_minutes(database: Postgres) -> None:
    leader, standby, _ = database.nodes_by_role()
    allow_handover(database)
    with Writer(database) as writer:
        with hung(database, leader):
            since = time.monotonic()
            wait_for_status(database, "accepts no new connection")
            print(f"reported after {time.monotonic() - since:.0f} s")
            wait_for_leader(database, standby, since)
        database.wait_ready()
        with hung(database, standby):
            time.sleep(45)  # the duration of the fault: longer than a handover would take
        assert database.leader() == standby
        writer.wait_for_rows()
    assert not writer.missing()


def test_full_leader_hands_over_only_to_a_standby_with_space(database: Postgres) -> None:
    leader, standby, _ = database.nodes_by_role()
    allow_handover(database)
    with Writer(database) as writer, ExitStack() as faults:
        with full_disk(database, standby, spare=50 << 20):
            faults.enter_context(full_disk(database, leader))
            wait_for_status(database, "its disk is full")
            time.sleep(15)  # as above
            assert database.leader() == leader
        wait_for_leader(database, standby, time.monotonic())
        eventually(lambda: database.members()[leader]["note"] == "its disk is full", SECONDS, database.members)
        faults.close()
        database.wait_ready()
        writer.wait_for_rows()
    assert not writer.missing()


def test_full_leader_that_commits_stays_while_the_third_member_is_absent(database: Postgres) -> None:
    leader, standby, third = database.nodes_by_role()
    allow_handover(database)
    with Writer(database, [leader, standby]) as writer, frozen(database, third), full_disk(database, leader, spare=12 << 20):
        time.sleep(35)  # as above
        assert database.leader() == leader
        writer.wait_for_rows()
    assert not writer.missing()


def test_leader_at_its_limit_of_processes_hands_over(database: Postgres) -> None:
    leader, standby, _ = database.nodes_by_role()
    allow_handover(database)
    with Writer(database) as writer:  # it ends first, because its sessions would free processes when they close
        writer.wait_for_rows()
    with at_process_limit(database, leader):
        wait_for_leader(database, standby, time.monotonic())
    assert not writer.missing()


@pytest.mark.parametrize(
    ("change", "undo", "text", "code"),
    [
        ("ROLE app CONNECTION LIMIT 0", "ROLE app CONNECTION LIMIT -1", "too many connections", 1),
        ("DATABASE app SET synchronous_commit = local", "DATABASE app RESET ALL", "DATABASE app SET synchronous_commit", 0),
    ],
)
def test_other_problems_are_only_reported(database: Postgres, change: str, undo: str, text: str, code: int) -> None:
    leader = database.leader()
    database.admin_sql(f"ALTER {change}")
    try:
        wait_for_status(database, text)
        database.deploy()
        assert (database.lab.inv("service.list").returncode, database.leader()) == (code, leader)
    finally:
        database.admin_sql(f"ALTER {undo}")


def test_abandoned_query_ends_behind_the_proxy(database: Postgres) -> None:
    database.sql('\\! timeout -s KILL 5 psql "$DATABASE_URL" -c "SELECT pg_advisory_lock(7), pg_sleep(600)"')
    eventually(lambda: database.sql("SELECT pg_try_advisory_lock(7)") == "t", 60)
