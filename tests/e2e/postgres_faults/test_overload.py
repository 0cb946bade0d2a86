"""Saturated CPUs cause no failover and no restart. NEXUS_TEST_SECONDS is the duration of the load."""

from __future__ import annotations

import os
import time

from tests.e2e.support.postgres import Postgres

DURATION = int(os.environ.get("NEXUS_TEST_SECONDS", "90"))


def test_pgbench_on_busy_hosts_causes_no_failover(database: Postgres) -> None:
    def postmasters() -> list[str]:
        return [database.lab.run(node, "pgrep --oldest --exact postgres") for node in database.workers]

    before = database.leader(), postmasters()
    database.sql('\\! pgbench --initialize "$DATABASE_URL"')
    database.sql(f'\\! pgbench --no-vacuum --client=16 --time={DURATION} "$DATABASE_URL" >/dev/null 2>&1 &')
    for node in database.workers:
        database.lab.run(
            node, f"for _ in $(seq $(nproc)); do systemd-run --collect timeout {DURATION} sha1sum /dev/zero; done"
        )
    time.sleep(DURATION)
    assert int(database.sql("SELECT count(*) FROM pgbench_history"))
    assert (database.leader(), postmasters()) == before
