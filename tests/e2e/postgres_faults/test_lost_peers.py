"""A member gives up a connection to a lost host, but not one to a client that reads slowly."""

from __future__ import annotations

from tests.e2e.support.postgres import Postgres

# 120 MB is more than the limit below, and than any socket buffer.
FILL = "INSERT INTO lost_peer SELECT repeat('x', 1500) FROM generate_series(1, 80000)"
# Without its timeout, the WAL sender lives until the checkpoint terminates it, however slow this machine is.
SETTINGS = ("max_slot_wal_keep_size = '64MB'", "wal_keep_size = 0", "wal_sender_timeout = 0")
# The reader starts after more than the time in which a member gives up a lost host.
SLOW_READER = "psql -XqAt -h 127.0.0.1 -U app -c 'COPY lost_peer TO STDOUT' | { sleep 40; wc -l; }"


def test_checkpoint_ends_after_a_lost_standby_and_a_slow_reader_gets_all_rows(database: Postgres) -> None:
    leader, _, standby = database.nodes_by_role()
    database.sql("CREATE TABLE lost_peer (value text)")
    for setting in SETTINGS:
        database.admin_sql(f"ALTER SYSTEM SET {setting}; SELECT pg_reload_conf()")
    with database.powered_off(standby):
        database.sql(FILL, leader)
        database.admin_sql("SET statement_timeout = '2min'; CHECKPOINT")
        assert database.admin_sql("SELECT count(*) FROM pg_stat_replication") == "1"  # the checkpoint has ended the sender
    script = f'PGPASSWORD=$(cat "$POSTGRES_PASSWORD_FILE" 2>/dev/null || echo "$POSTGRES_PASSWORD") {SLOW_READER}'
    assert database.in_member(leader, "sh", "-c", script).strip() == "80000"
    database.wait_ready()  # the leader no longer has the log that the standby lacks, so it copies the data again
    count = 'PGPASSWORD=$POSTGRES_PASSWORD psql -XqAt -U app -c "SELECT count(*) FROM lost_peer"'
    assert database.in_member(standby, "sh", "-c", count).strip() == "80000"
    database.sql("DROP TABLE lost_peer")
    database.admin_sql("ALTER SYSTEM RESET ALL; SELECT pg_reload_conf()")
