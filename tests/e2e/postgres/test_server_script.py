"""remote_agents/postgres/server.sh in the substitute image, on the local Docker."""

from __future__ import annotations

import pytest

from tests.e2e.support.postgres_shell import Shell, make_shell


@pytest.fixture(scope="module")
def shell(docker_compose_file: str) -> Shell:
    return make_shell()


def test_dump_restores_roles_and_databases_but_not_the_owners_password(shell: Shell) -> None:
    output = shell("""
        serve
        server check
        server admin -qc 'CREATE EXTENSION vector' -c 'CREATE ROLE reader' -c 'GRANT reader TO app'
        server admin -qc 'CREATE DATABASE "a b"'
        server psql -qc "CREATE TABLE t AS SELECT '[1,2]'::vector" -c 'GRANT SELECT ON t TO reader'
        server admin -qd 'a b' -c 'CREATE TABLE other AS SELECT 7'
        server dump >/tmp/dump
        stop
        rm -r "$PGDATA"/*
        POSTGRES_PASSWORD=staging
        serve
        server load </tmp/dump
        server psql -h 127.0.0.1 -Atc 'TABLE t' -c 'SHOW is_superuser'
        server admin -h 127.0.0.1 -Atd 'a b' -c 'TABLE other'
        stop
        rm -r "$PGDATA"/*
        start sh /official.sh
        psql -U app -v ON_ERROR_STOP=1 </tmp/dump >&2
        psql -U app -Atc 'TABLE t'
    """)
    assert output.split() == ["[1,2]", "off", "7", "[1,2]"]


def test_adopted_data_keeps_its_roles_and_still_runs_with_the_images_entrypoint(shell: Shell) -> None:
    output = shell("""
        start sh /official.sh
        psql -U app -qc 'CREATE TABLE t AS SELECT 7'
        stop
        serve
        server psql -Atc 'TABLE t' -c 'SHOW is_superuser'
        stop
        start sh /official.sh
        psql -U app -Atc 'TABLE t'
    """)
    assert output.split() == ["7", "on", "7"]


def test_update_adds_the_statistics_once_and_keeps_other_libraries(shell: Shell) -> None:
    output = shell("""
        show() { serve; sql -c 'SHOW shared_preload_libraries' -c 'SHOW log_lock_waits'; stop; }
        start sh /official.sh
        stop
        echo "shared_preload_libraries = 'auto_explain'" >>"$PGDATA/postgresql.conf"
        export NEXUS_PG_RECIPE=4 && show
        export NEXUS_PG_RECIPE=5 && show && show
        export NEXUS_PG_SET_shared_preload_libraries=pg_prewarm NEXUS_PG_SET_log_lock_waits=off && show
    """)
    updated = ["auto_explain,pg_stat_statements", "on"]
    assert output.split() == ["auto_explain", "off", *updated, *updated, "pg_prewarm,pg_stat_statements", "off"]


def test_statistics_have_no_password_if_the_libraries_are_a_parameter(shell):
    output = shell("""
        export NEXUS_PG_RECIPE=5 NEXUS_PG_SET_shared_preload_libraries=auto_explain
        serve
        sql -c 'CREATE EXTENSION pg_stat_statements' -c "SELECT count(*) FROM pg_stat_statements WHERE query ~ 'PASSWORD'"
    """)
    assert output.split() == ["0"]


def test_data_from_another_c_library_is_not_adopted(shell: Shell) -> None:
    output = shell("""
        start sh /official.sh
        psql -U app -qc 'UPDATE pg_database SET datcollversion = NULL'  # as on Alpine
        stop
        refused serve
    """)
    assert "another C library" in output


def test_standby_that_continues_alone_keeps_the_rows_since_a_failover(shell: Shell) -> None:
    output = shell("""
        run() { setpriv --reuid=postgres --regid=postgres --init-groups "$@" >&2; }
        export PGUSER=nexus_admin PGDATABASE=app
        serve
        run pg_basebackup -D /tmp/next -R -c fast --no-sync
        stop
        cp -a /tmp/next /tmp/survivor
        run pg_ctl start -D /tmp/next -o "-c synchronous_standby_names=survivor"
        run pg_ctl promote -D /tmp/next
        run pg_ctl start -D /tmp/survivor -o "-p 5433 -c cluster_name=survivor"
        psql -qc 'CREATE TABLE t AS SELECT 7'
        run pg_ctl stop -D /tmp/survivor -m immediate
        run pg_ctl stop -D /tmp/next -m immediate
        cd "$PGDATA" && rm -r pgdata && mv /tmp/survivor pgdata
        echo 5 db-3 >member && echo single >.nexus-seed
        serve
        server admin -Atc 'TABLE t' -c 'SELECT pg_is_in_recovery()'
    """)
    assert output.split() == ["7", "f"]


def test_unsafe_starts_are_refused(shell: Shell) -> None:
    lines = shell("""
        export NEXUS_PG_GENERATION=5 NEXUS_SERVICE=db-1
        cd "$PGDATA"
        echo 5 >.nexus-seed && refused member
        serve && stop
        NEXUS_PG_VERSION=18 refused serve
        NEXUS_PG_SET_no_such_parameter=1 refused serve
        NEXUS_PG_SET_shared_preload_libraries=missing refused member
        NEXUS_ISOLATED=1 POSTGRES_USER=other refused serve
        echo 6 >.nexus-seed && refused member
        echo 6 db-1 >member && refused member && refused serve
        echo glibc 2.36 >pgdata/nexus-libc && refused serve
        echo 16 >pgdata/PG_VERSION && refused serve
        rm member && mv pgdata elsewhere && refused serve
    """).splitlines()
    causes = ["no data to replicate", "specifies 18", "no_such_parameter", "missing", "no role other", "newer data"]
    causes += ["newer data", "member's copy", "glibc 2.36", "PostgreSQL 16", "other data"]
    assert [line for cause, line in zip(causes, lines, strict=True) if cause not in line] == []


def test_start_applies_the_owners_secret(shell: Shell) -> None:
    assert shell("serve; stop; POSTGRES_PASSWORD=staging; serve; server psql -h 127.0.0.1 -Atc 'SELECT 7'") == "7\n"


@pytest.mark.parametrize(
    ("database", "mistake", "repair"),
    [
        ("app", "ALTER DATABASE app RENAME TO old", "ALTER DATABASE old RENAME TO app"),
        ("app", "DROP DATABASE app", "CREATE DATABASE app OWNER app"),
        ("app", "ALTER ROLE app RENAME TO old", "ALTER ROLE old RENAME TO app"),
        ("postgres", "ALTER DATABASE postgres RENAME TO old", "ALTER DATABASE old RENAME TO postgres"),
    ],
)
def test_server_starts_without_its_database_and_reports_it(shell: Shell, database: str, mistake: str, repair: str) -> None:
    lines = shell(f"""
        export POSTGRES_DB={database} NEXUS_PG_EXTENSIONS=citext
        serve; sql -d template1 -c '{mistake}'; stop
        NEXUS_PG_EXTENSIONS=vector serve
        server check
        sql -c '{repair}'
        server check
        server psql -h 127.0.0.1 -Atc 'SELECT 7'
    """).splitlines()
    assert [line.split(": ")[0] for line in lines] == ["unusable", "7"]


def test_check_passes_and_reports_what_no_restart_would_fix(shell: Shell) -> None:
    lines = shell("""
        NEXUS_PG_SET_max_connections=5 serve
        after() { server admin -qc "ALTER $1"; server check; }
        server check
        after 'SYSTEM SET synchronous_commit = off'
        after 'ROLE app IN DATABASE app SET synchronous_commit = no'
        after 'ROLE app SET default_transaction_read_only = on'
        after "ROLE app PASSWORD 'other'"
        for _ in 1 2 3 4 5; do until server admin -c 'SELECT pg_sleep(600)'; do :; done >&2 & done
        for _ in {1..60}; do server check | grep 'too many' && break; sleep 1; done
    """).splitlines()
    causes = ["unsafe: ALTER SYSTEM", "ROLE app IN DATABASE app", "read_only", "password authentication", "unusable"]
    assert [line for cause, line in zip(causes, lines, strict=True) if cause not in line] == []


def test_preflight_finds_errors_beside_the_running_server(shell: Shell) -> None:
    output = shell("""
        serve
        try() { rm -rf /tmp/preflight; server preflight "$@" >&2 && echo passes || echo fails; }
        NEXUS_PG_SET_log_line_prefix="it's %m " try
        NEXUS_PG_SET_work_mem=lots try
        NEXUS_PG_SET_shared_preload_libraries=missing try
        NEXUS_PG_SET_ssl=on try
        NEXUS_PG_VERSION=18 try
        rm "$PGDATA/pgdata/nexus-libc" && try musl
        server check
    """)
    assert output.split() == ["passes", *["fails"] * 5]


def test_owner_creates_databases_and_a_half_dropped_one_does_not_stop_dumps(shell: Shell) -> None:
    output = shell("""
        serve
        server psql -qc 'CREATE DATABASE queue IS_TEMPLATE true' -c 'CREATE DATABASE dropped'
        server admin -qc "UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'dropped'"
        server dump >/tmp/dump
        grep -o '^CREATE DATABASE [a-z]*' /tmp/dump
    """)
    assert output == "CREATE DATABASE queue\n"


def test_start_creates_extensions_once_and_survives_an_unavailable_one(shell: Shell) -> None:
    output = shell("""
        show() { server psql -Atc "SELECT string_agg(extname, ',' ORDER BY extname) FROM pg_extension"; }
        NEXUS_PG_EXTENSIONS='vector uuid-ossp' serve; show; server admin -qc 'DROP EXTENSION "uuid-ossp"'; stop
        NEXUS_PG_EXTENSIONS='vector uuid-ossp' serve; show; stop
        NEXUS_PG_EXTENSIONS=missing serve; show
    """)
    assert output.split() == ["plpgsql,uuid-ossp,vector", "plpgsql,vector", "plpgsql,vector"]


def test_import_gives_the_tables_to_the_owner_and_changes_no_data(shell: Shell) -> None:
    output = shell("""
        serve
        export PGUSER=nexus_admin
        psql -qd app -c 'CREATE ROLE u1' -c 'CREATE DATABASE d1'
        psql -qd d1 -c "CREATE SCHEMA ext; CREATE EXTENSION citext SCHEMA ext; CREATE EXTENSION pg_stat_statements;
            CREATE TABLE t AS SELECT 'CREATE EXTENSION x;'::ext.citext; ALTER TABLE t OWNER TO u1;
            SELECT lo_from_bytea(7, 'x')" >&2
        cd /tmp
        pg_dump -Fc -f custom d1; pg_dump -Ox d1 >plain; pg_dump d1 >owned; pg_dump -OxC d1 >created
        head -c -10 custom >truncated; head -c 1M /dev/zero >>custom; set -o pipefail
        psql -qd app -c 'DROP DATABASE d1' -c 'DROP ROLE u1'
        try() {
          dropdb app; createdb -O app app
          cat "$2" | bash /programs/import.sh "$1" bash /programs/backup.sh load || { echo fails; return; }
          server psql -qAtc 'ALTER TABLE t ADD n int' -c 'SELECT *, length(lo_get(7)) FROM t'
        }
        try custom custom; try plain plain; try plain owned; try plain created; try custom truncated
    """)
    assert output.splitlines() == [*["CREATE EXTENSION x;||1"] * 2, *["fails"] * 3]
