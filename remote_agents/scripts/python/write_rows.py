"""Write numbered rows to a scratch database until stdin closes. Then count the missing ones, and drop the database.

Runs in the container of a database member, and connects through the proxy like an application. Each line of output is a
JSON `RowStats`: one per commit, and a last one with `missing`. It also cleans up if the operator disconnects.
"""

from __future__ import annotations

import json
import os
import select
import sys
import threading
import time
from contextlib import closing, suppress
from typing import Any

import psycopg2

INTERVAL = 0.05  # seconds between rows, and between attempts
RETRY_TIMEOUT = 60.0  # seconds for which the final statements wait for a leader
# The name of a WAL file starts with the timeline, which increases with every promotion.
INSERT = "INSERT INTO numbers VALUES (%s) RETURNING left(pg_walfile_name(pg_current_wal_lsn()), 8)"


def connect(database: str) -> Any:
    connection = psycopg2.connect(
        host=os.environ["NEXUS_PG_NAME"],
        dbname=database,
        user="nexus_admin",
        password=os.environ["NEXUS_PG_ADMIN_PASSWORD"],
        connect_timeout=2,
        options="-c client_min_messages=warning",
    )
    connection.autocommit = True
    return connection


def query(database: str, statement: str, timeout: float = 0) -> set[Any]:
    """Return the values of the first column. Retries for `timeout` seconds if there is no writable leader."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            with closing(connect(database)) as connection, connection.cursor() as cursor:
                cursor.execute(statement)
                return {row[0] for row in cursor} if cursor.description else set()
        except (psycopg2.OperationalError, psycopg2.errors.ReadOnlySqlTransaction):
            if time.monotonic() > deadline:
                raise
            time.sleep(INTERVAL)


class Writer(threading.Thread):
    """Commits one row at a time. A commit is never cancelled, because it could then succeed without a standby."""

    def __init__(self, database: str) -> None:
        super().__init__(daemon=True)
        self._database = database
        self._lock, self._is_finished = threading.Lock(), False
        self._timelines: set[str] = set()
        self._last_at, self._pause = time.monotonic(), 0.0
        self.acknowledged: set[int] = set()

    def run(self) -> None:
        number = 0
        while not self._is_finished:
            with suppress(psycopg2.Error), closing(connect(self._database)) as connection, connection.cursor() as cursor:
                while not self._is_finished:
                    number += 1
                    connection.notices.clear()
                    cursor.execute(INSERT, (number,))
                    if not connection.notices:  # a warning means that the commit may not have been replicated
                        self._acknowledge(number, cursor.fetchone()[0])
                    time.sleep(INTERVAL)
            time.sleep(INTERVAL)

    def _acknowledge(self, number: int, timeline: str) -> None:
        with self._lock:
            if not self._is_finished:
                self._end_pause()
                self.acknowledged.add(number)
                self._timelines.add(timeline)
                self.report()

    def _end_pause(self) -> None:
        now = time.monotonic()
        self._last_at, self._pause = now, max(self._pause, now - self._last_at)

    def finish(self) -> None:
        """Stop counting, without waiting for a commit that may never return."""
        with self._lock:
            self._is_finished = True
            self._end_pause()

    def report(self, missing: int | None = None) -> None:
        counts = {"acknowledged": len(self.acknowledged), "missing": missing, "failovers": max(len(self._timelines) - 1, 0)}
        print(json.dumps({**counts, "pause_s": round(self._pause, 2)}), flush=True)


def stored_numbers(database: str) -> set[int]:
    """Return the rows on the leader. A leader that was far behind has neither the table nor the database."""
    if database in query("postgres", "SELECT datname FROM pg_database", RETRY_TIMEOUT):
        with suppress(psycopg2.errors.UndefinedTable):
            return query(database, "SELECT number FROM numbers", RETRY_TIMEOUT)
    return set()


def write_and_count(database: str, seconds: float) -> None:
    query("postgres", f"CREATE DATABASE {database} TEMPLATE template0")
    try:
        query(database, "CREATE TABLE numbers (number bigint PRIMARY KEY)")
        writer = Writer(database)
        writer.start()
        select.select([sys.stdin], [], [], seconds)
        writer.finish()
        writer.report(missing=len(writer.acknowledged - stored_numbers(database)))
    finally:
        query("postgres", f"DROP DATABASE IF EXISTS {database} WITH (FORCE)", RETRY_TIMEOUT)


def main(argv: list[str]) -> str | None:
    """Take the name of the scratch database and the maximum seconds to write. Returns an error message or None."""
    try:
        write_and_count(argv[0], float(argv[1]))
    except psycopg2.Error as error:
        return " ".join(str(error).split())
    return None
