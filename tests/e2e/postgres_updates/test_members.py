"""A database keeps its data when its members change."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import DB, SECONDS, WORKERS, Postgres, Writer

ONE = {**DB, "replicas": 1}
ORDINARY = {
    "image": "postgres:17",
    "port": 5432,
    "env": {"POSTGRES_USER": "app"},
    "secrets": {"POSTGRES_PASSWORD": "DB_PASSWORD"},
    "volumes": ["old-data:/var/lib/postgresql/data"],
    "check": {"exec": ["pg_isready", "-h", "127.0.0.1"]},
    "backup": ["pg_dump", "-U", "app", "--clean", "--if-exists"],
    "restore": ["psql", "-U", "app", "-q", "-v", "ON_ERROR_STOP=1"],
}


@pytest.fixture(autouse=True)
def _three_members(database: Postgres) -> Iterator[None]:
    yield
    database.configure()
    database.deploy(*accepting_risks(database))


def accepting_risks(database: Postgres) -> list[str]:
    return ["--accept-risk", ",".join(risks)] if (risks := database.lab.data_risks()) else []


def hosts_with(database: Postgres, volume: str) -> list[str]:
    return [row["host"] for row in json.loads(database.lab.inv("volume.list", "--json").stdout) if row["name"] == volume]


def assert_refused(database: Postgres, text: str, *command: str) -> None:
    result = database.lab.inv(*command, "--yes")
    assert result.returncode, result.stdout
    assert text in result.stderr


def test_interrupted_shrink_and_growth_lose_no_row(database: Postgres, tmp_path: Path) -> None:
    lab, leader, snapshot, plan = database.lab, database.leader(), str(tmp_path / "snapshot"), str(tmp_path / "plan")
    lab.inv_ok("snapshot.save", snapshot)
    with Writer(database) as writer:
        database.configure(db=ONE)
        lab.kill_at("automatic failover is paused", "service.deploy", "--yes", "--accept-risk", "shrink:db")
        assert "resumes automatic failover" in database.deploy()
        eventually(lambda: not any(status["is_paused"] for status in database.members().values()))

        print(database.deploy("--accept-risk", "shrink:db", db=ONE))
        writer.wait_for_rows()
        assert hosts_with(database, "db-data") == [leader]
        assert "database db" in lab.inv_ok("snapshot.restore", snapshot, "--yes")
        assert not database.members()

        database.configure(db={**DB, "postgres": {"version": 17, "parameters": {"work_mem": "lots"}}})
        assert_refused(database, "work_mem", "service.deploy")
        writer.wait_for_rows()

        database.configure()
        assert "db grows" in lab.inv("plan", "--out", plan).stdout
        lab.kill_at("marking the copy", "deploy", plan, "--yes")
        print(lab.inv_ok("deploy", plan, "--yes", timeout=3 * SECONDS))
        database.wait_ready()
        writer.wait_for_rows()
    assert not writer.missing()


def test_ordinary_database_is_adopted_removed_and_added_again(database: Postgres) -> None:
    def sql(text: str) -> str:
        return database.sql(f'\\connect `echo "$DATABASE_URL" | sed s/@db:/@old:/`\n{text}')

    adopted = {key: ORDINARY[key] for key in ("image", "env", "secrets", "volumes")} | DB
    database.deploy(old=ORDINARY)
    sql("CREATE TABLE notes AS SELECT 'kept'")
    database.configure(old={**adopted, "postgres": 18, "image": "postgres:18"})
    assert_refused(database, "has the data of PostgreSQL 17", "service.deploy")
    print(database.deploy(old=adopted))
    assert sql("INSERT INTO notes VALUES ('replicated'); TABLE notes").split() == ["kept", "replicated"]

    database.deploy("--accept-risk", "remove:old,backup-off:old-data")
    database.configure(old={**adopted, **ONE})
    assert_refused(database, "not known which is current", "service.deploy")
    print(database.deploy(old=adopted))
    assert sql("TABLE notes").split() == ["kept", "replicated"]

    database.deploy("--accept-risk", "remove:old,backup-off:old-data")
    for host in WORKERS:
        database.lab.eventually(host, "! docker ps | grep nexus-svc-old")
        database.lab.inv_ok("volume.remove", "old-data", "--host", host, "--yes")


def test_removed_host_leaves_a_vacancy_that_the_next_worker_fills(database: Postgres) -> None:
    lab = database.lab
    with Writer(database, ["m1"]) as writer:
        try:
            print(lab.inv_ok("host.remove", "w1", "--yes", timeout=SECONDS))
            assert "vacant" in lab.inv("status").stdout
            assert "nothing changed" in database.deploy()
            assert_refused(database, "is vacant", "host.remove", "w2")
            writer.wait_for_rows()
        finally:
            database.provide_images()
            print(lab.inv_ok("add-worker", "127.0.7.4", "--name", "w1", "--yes", timeout=SECONDS))
        database.wait_ready()
    assert not writer.missing()


def test_runbook_continues_from_the_last_member(database: Postgres) -> None:
    if database.leader() == "m1":  # the survivor must be a standby
        database.lab.inv_ok("postgres.switchover", "db", "--yes")
    database.sql("DROP TABLE IF EXISTS lost; CREATE TABLE lost AS SELECT 'before'")
    position = int(database.admin_sql("SELECT pg_current_wal_lsn() - '0/0'"))
    eventually(lambda: database.members()["m1"]["position"] >= position)
    with database.powered_off("w1", "w2"):
        eventually(lambda: not database.members()["m1"]["is_ready"], SECONDS)
        database.configure(db=ONE)
        assert_refused(database, "stale-copy:db", "service.deploy")
        print(database.deploy("--accept-risk", "stale-copy:db", db=ONE))
        database.sql("INSERT INTO lost VALUES ('after')", "m1")
    database.lab.wait_healthy(SECONDS)
    print(database.deploy())
    database.wait_ready()
    assert database.sql("TABLE lost").split() == ["before", "after"]
