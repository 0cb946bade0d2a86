"""Test that planned changes stop one member at a time, and lose no row."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e.support.lab import eventually
from tests.e2e.support.package_update import OFFER_UPDATE, RESTORE_SOURCES
from tests.e2e.support.postgres import DB, SECONDS, Postgres, Writer

MEMBERS = ["db-1", "db-2", "db-3"]


@contextmanager
def taking_turns(database: Postgres) -> Iterator[None]:
    """Assert from the logs that each member stopped once in the block, and was ready again before the next one stopped.

    The leader must be the last.
    """
    leader = database.in_member(database.leader(), "printenv", "NEXUS_SERVICE").strip()
    with Writer(database) as writer:
        since = time.strftime("%Y-%m-%d %H:%M:%S")
        yield
        writer.wait_for_rows()
    print(f"longest pause: {writer.longest_pause():.1f} s")
    assert not writer.missing()
    logs = database.lab.inv(
        "service.logs", "db", "--json", "--since", since, "--grep", "^Stopping |^Started |: ready$|status=137"
    ).stdout
    assert "status=137" not in logs, "a member was killed after its stop timeout"
    stopped, awaited = list[str](), list[str]()
    for line in map(json.loads, logs.splitlines()):
        member = next((name for name in MEMBERS if name in line["unit"]), None)
        if member and line["message"].startswith("Stopping"):
            assert not awaited, logs
            stopped, awaited = [*stopped, member], ["Started", ": ready"]
        elif awaited and member == stopped[-1] and awaited[0] in line["message"]:
            awaited.pop(0)
    assert (sorted(stopped), stopped[-1]) == (MEMBERS, leader), logs


def wait_for_limit(database: Postgres, limit: int) -> None:
    """Wait until every member runs with this max_connections."""

    def command_lines() -> list[str]:
        script = 'cat "$NEXUS_PG_VOLUME/pgdata/postmaster.opts"'
        return [database.in_member(node, "sh", "-c", script) for node in database.workers]

    eventually(lambda: all(f"max_connections={limit}" in line for line in command_lines()), SECONDS, command_lines)
    database.wait_ready()
    assert database.sql("SHOW max_connections") == str(limit)


def test_parameter_goes_up_and_down(database: Postgres) -> None:
    try:
        with taking_turns(database):
            database.deploy(db=DB | {"postgres": {"version": 17, "parameters": {"max_connections": 150}}})
            wait_for_limit(database, 150)
        with taking_turns(database):
            database.deploy()
            wait_for_limit(database, 100)
    finally:
        database.deploy()


def test_invalid_parameter_is_reverted(database: Postgres) -> None:
    database.configure(db=DB | {"postgres": {"version": 17, "parameters": {"work_mem": "plenty"}}})
    try:
        result = database.lab.inv("service.deploy", "--yes", timeout=SECONDS)
        print(result.stdout, result.stderr)
        assert result.returncode == 1
        assert "reverted" in result.stderr
        database.wait_ready()
    finally:
        database.deploy()


def test_restart_takes_turns(database: Postgres) -> None:
    with taking_turns(database):
        print(database.lab.inv_ok("service.restart", "db", "--yes", timeout=SECONDS))


def test_commands_cover_the_whole_group(database: Postgres) -> None:
    lab = database.lab
    for command in ("stop db-1 --yes", "scale db-1 0 --yes", "rollback db-1 --yes", "rollback db --yes", "run db-1 -- true"):
        result = lab.inv(*f"service.{command}".split())
        assert result.returncode, command
        assert "member" in result.stderr, result.stderr
    try:
        lab.inv_ok("service.stop", "db", "--yes")
        assert not database.members()
    finally:
        lab.inv_ok("service.start", "db", timeout=SECONDS)
    assert len(database.members()) == 3


def test_reboots_need_no_downtime(database: Postgres) -> None:
    hosts = [database.leader()]
    hosts.append("w1" if hosts == ["w2"] else "w2")
    try:
        with Writer(database) as writer:
            print(database.lab.inv_ok("host.reboot", ",".join(hosts), "--yes", timeout=2 * SECONDS))
            assert [status["is_ready"] for status in database.members().values()] == [True] * 3
            writer.wait_for_rows()
    finally:
        for host in hosts:
            database.lab.inv("host.undrain", host)
    print(f"longest pause: {writer.longest_pause():.1f} s")
    assert not writer.missing()


def test_package_update_of_the_leaders_host_needs_no_downtime(database: Postgres) -> None:
    lab, host = database.lab, database.leader()
    lab.run(host, OFFER_UPDATE)
    try:
        with Writer(database) as writer:
            assert "1 package update" in lab.inv_ok("host.update", host, "--yes", timeout=2 * SECONDS)
            assert [status["is_ready"] for status in database.members().values()] == [True] * 3
            writer.wait_for_rows()
    finally:
        lab.run(host, RESTORE_SOURCES)
        lab.inv("host.undrain", host)
    assert not writer.missing()
