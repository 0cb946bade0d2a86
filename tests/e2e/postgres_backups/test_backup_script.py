"""remote_agents/postgres/backup.sh restores what the source has, and says why if it cannot."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.support.catalogs import CONTENTS, EXTENSIONS
from tests.e2e.support.postgres_shell import Shell, make_shell
from tests.support.toolkit_releases import RELEASE_COMMITS, checked_out

WITH_EXTENSIONS = f"NEXUS_PG_EXTENSIONS='{' '.join(EXTENSIONS)}'"


@pytest.fixture(scope="module")
def shell(docker_compose_file: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """The programs of 0.5.0 are in /released."""
    with checked_out(RELEASE_COMMITS["0.5.0"], tmp_path_factory.mktemp("release") / "toolkit") as old:
        yield make_shell(released=old / "remote_agents/postgres")


@pytest.mark.parametrize("creator", ["programs", "released"])
def test_restore_has_the_catalogs_and_rows_of_the_source(shell: Shell, creator: str) -> None:
    output = shell(f"""
        {WITH_EXTENSIONS} POSTGRES_INITDB_ARGS='--locale-provider=icu --icu-locale=de' start bash /{creator}/server.sh serve
        sql </sql/schema.sql >&2; sql </sql/settings.sql
        describe >source; server dump >dump
        isolated_copy
        server load <dump 2>&1
        describe | diff -I '^database|nexus_admin|' source -  # postgres and template1 have the target's locale
        bash /programs/backup.sh verify
    """)
    assert output == "{tables} {rows}\n".format_map(CONTENTS)


def test_dump_of_0_5_0_gets_its_missing_extensions(shell: Shell) -> None:
    shell(f"""
        export {WITH_EXTENSIONS}
        start bash /released/server.sh serve
        sql </sql/schema.sql >&2
        describe >source; bash /released/server.sh dump >dump
        isolated_copy
        server load unavailable <dump
        describe >restored
        diff <(sed '/^== swedish/,$ d' source) <(sed '/^== swedish/,$ d' restored)  # that one gains the extensions
        diff <(grep ^rows source) <(grep ^rows restored)
    """)


def test_users_own_dump_is_complete_and_one_from_0_5_0_can_be_imported(shell: Shell) -> None:
    output = shell("""
        export NEXUS_PG_EXTENSIONS=vector
        serve; pg_dump -U app | grep -c '^CREATE EXTENSION'; stop; rm -r "$PGDATA"/*
        start bash /released/server.sh serve
        server psql -qc "CREATE TABLE t AS SELECT '[7]'::vector"; pg_dump -U app -Fc >dump
        isolated_copy
        bash /programs/import.sh custom bash /programs/backup.sh load <dump
        server psql -Atc 'TABLE t'
    """)
    assert output.split() == ["1", "[7]"]


def test_staging_keeps_its_names_and_password_and_owns_the_data(shell: Shell) -> None:
    output = shell(f"""
        {WITH_EXTENSIONS} serve
        sql </sql/schema.sql >&2; sql </sql/settings.sql
        server dump >dump
        export POSTGRES_USER=Stage-1 POSTGRES_DB=Stage-db POSTGRES_PASSWORD=staging
        isolated_copy
        server load <dump
        server psql -qh 127.0.0.1 -Atc 'ALTER TABLE shop.items ADD n int' -c 'SHOW timezone' -c 'SELECT current_catalog'
    """)
    assert output.split() == ["Asia/Tokyo", "Stage-db"]


def test_rejected_setting_is_a_warning_and_a_missing_locale_an_error(shell: Shell) -> None:
    *warnings, error = shell("""
        serve
        sql -c 'ALTER DATABASE app SET jit = off' -c 'ALTER ROLE app SET jit = on'
        server dump >dump
        isolated_copy
        sed s/jit/removed/g dump | server load 2>&1
        ! sed s/en_US/xx_XX/g dump | server load 2>&1
    """).splitlines()
    assert [line.partition(" was ")[0] for line in warnings] == [
        f"warning: the setting removed {x} app" for x in ("in", "of")
    ]
    assert "xx_XX" in error


@pytest.mark.parametrize(
    "schema",
    [
        """CREATE EXTENSION unaccent;
        CREATE FUNCTION plain(text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT unaccent($1)';
        CREATE TABLE broken (n text, p text GENERATED ALWAYS AS (plain(n)) STORED); INSERT INTO broken VALUES ('private')""",
        "CREATE TABLE broken (n text, at timestamptz CHECK (at >= now())); INSERT INTO broken VALUES ('private', now())",
    ],
    ids=["function", "check"],
)
def test_error_names_the_object_that_no_dump_restores_but_not_its_rows(shell: Shell, schema: str) -> None:
    (line,) = shell(
        f"serve; sql <<'SQL'\n{schema}\nSQL\nserver dump >dump; isolated_copy; ! server load <dump 2>&1"
    ).splitlines()
    assert ("public.broken" in line, "private" in line) == (True, False), line


def test_limits_of_a_drill_have_their_own_exit_codes(shell: Shell) -> None:
    output = shell("""
        NEXUS_PG_EXTENSIONS=vector serve
        sql -c 'CREATE TABLE t (v vector(500))'
        sql -c 'INSERT INTO t SELECT array_fill(n, ARRAY[500]) FROM generate_series(1, 999) n'
        sql -c 'CREATE INDEX ON t USING ivfflat (v)'
        server dump >dump
        isolated_copy
        NEXUS_PG_SPACE=$((2 * $(wc -c <dump))) server load <dump || echo $?
        NEXUS_PG_WORK_MEMORY=1024 server load <dump || echo $?
        NEXUS_PG_SPACE=100000000 NEXUS_PG_WORK_MEMORY=999999 server load <dump
        sql -c 'REVOKE CONNECT ON DATABASE app FROM app, PUBLIC'
        bash /programs/backup.sh verify || echo $?
    """)
    assert output.split() == ["73", "71", "1"]


def test_scripts_of_extensions_see_the_default_search_path(shell: Shell) -> None:
    """PostGIS's geocoder looks for its requirements there, and its topology stores it as the database's."""
    output = shell("""
        probe=/usr/share/postgresql/17/extension/probe
        echo 'default_version = 1' >$probe.control
        echo "CREATE TABLE seen AS SELECT reset_val FROM pg_settings WHERE name = 'search_path'" >$probe--1.sql
        NEXUS_PG_EXTENSIONS=probe serve; sql -c 'TABLE seen'; server dump >dump
        isolated_copy; server load <dump; sql -c 'TABLE seen'
    """)
    assert output.splitlines() == ['"$user", public'] * 2


# `archive` copies the WAL, `recover TIME [END]` replays it in a second directory, and `restored SQL` queries the result.
RECOVERY = """
backup() { bash /programs/backup.sh "$@"; }
field() { grep -oP '"'"$1"'" ?: "?\\K[^",}]*'; }
now() { sleep 0.01; date +%s.%3N; sleep 0.01; }
segments() { sql -c "SELECT name FROM pg_ls_waldir() WHERE name <= pg_walfile_name('0/0'::pg_lsn + $1) ORDER BY 1"; }
archive() {
  backup position '' >position
  backup wal "$(field tail <position)" $(segments "$(field end <position)") >wal.tar
}
recover() (
  export NEXUS_PG_VOLUME=/tmp/copy
  rm -rf /tmp/copy; backup extract base.tar <base.tar; backup extract wal.tar <wal.tar
  backup recover "$1" 1 "${2:-$(field end <position)}"
)
restored() {
  echo "$1" | setpriv --reuid=postgres postgres --single -D /tmp/copy/pgdata app 2>&1 |
    grep -oP '(?<== ")[^"]*(?="\\s)|FATAL.*'
}
serve; sql -c 'CREATE TABLE t (n serial)' -c 'CREATE DATABASE "old one"'; backup base 0 >base.tar
"""


def test_recovery_replays_no_statement_that_started_after_its_time(shell: Shell) -> None:
    output = shell(f"""{RECOVERY}
        sql -c 'INSERT INTO t SELECT FROM generate_series(1, 100)'; time=$(now)
        sql -c "BEGIN; SELECT setval('t_n_seq', 1); ROLLBACK" >&2; sql -d postgres -c 'DROP DATABASE app'
        archive; recover "$time"; restored "SELECT count(*) || ' ' || (nextval('t_n_seq') > 100) FROM t"
    """)  # noqa: S608
    assert output.split() == ["100", "true"]


def test_recovery_keeps_a_transaction_that_was_prepared_before_its_time(shell: Shell) -> None:
    output = shell(f"""{RECOVERY}
        sql -c 'ALTER SYSTEM SET max_prepared_transactions = 1'
        setpriv --reuid=postgres pg_ctl restart --silent --pgdata="$(sql -c 'SHOW data_directory')" --log=/tmp/restart.log
        backup base 0 >base.tar
        sql -c "BEGIN; INSERT INTO t DEFAULT VALUES; PREPARE TRANSACTION 'a, b'"; time=$(now)
        sql -c "COMMIT PREPARED 'a, b'"
        archive; recover "$time"; restored 'SELECT gid FROM pg_prepared_xacts'
    """)  # noqa: S608
    assert output.strip() == "a, b"


def test_recovery_tells_a_running_drop_from_an_interrupted_one(shell: Shell) -> None:
    during, after, expected = shell(f"""{RECOVERY}
        checkpointer=$(sql -c "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
        before=$(now); kill -STOP "$checkpointer"; sql -c 'DROP DATABASE "old one"' 2>/dev/null &
        until [ -n "$(sql -c 'SELECT 1 FROM pg_database WHERE datconnlimit = -2')" ]; do sleep 0.1; done
        sql -c 'INSERT INTO t DEFAULT VALUES'; during=$(now)
        sql -c "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE query LIKE 'DROP%'" >&2
        kill -CONT "$checkpointer"; sql -c 'INSERT INTO t DEFAULT VALUES'; after=$(now)
        archive; recover "$during" | tee found; recover "$after"; echo "$before $during"
        [ -z "$(recover "$(cut -d ' ' -f 1 found)")" ]
    """).splitlines()  # noqa: S608
    (time, name), (earliest, latest) = during.split(" ", 1), map(float, expected.split())
    assert (name, earliest < float(time) < latest, after) == ("old one", True, "earlier old one")


def test_oldest_part_of_a_backlog_restores_the_time_before_a_bulk_write(shell: Shell) -> None:
    output = shell(f"""{RECOVERY}
        sql -c 'INSERT INTO t SELECT FROM generate_series(1, 1234)'; time=$(now)
        end=$(sql -c "SELECT ((pg_current_wal_lsn() - '0/0')::bigint >> 24) + 2 << 24")
        sql -c 'INSERT INTO t SELECT FROM generate_series(1, 900000)'
        backup boundary "$end" $(segments $((end + (1 << 30)))) >boundary
        [[ $(field until <boundary) > $time ]]
        backup wal "$(field tail <boundary)" $(segments $((end - 1))) >wal.tar
        [ "$(backup position "$(field tail <boundary)" | field previous_tail)" = "$(field tail <boundary)" ]
        recover "$(field until <boundary)" "$end"; restored 'SELECT count(*) FROM t'
        recover "$time" $((end + (1 << 24))) || echo "$?"  # the last segment is missing
    """)  # noqa: S608
    assert output.split() == ["1234", "65"]


def test_wal_is_idle_until_data_changes(shell: Shell) -> None:
    output = shell(f"""{RECOVERY}
        serve
        idle_from=$(backup position '' >/dev/null; backup position '' | field end)
        idle() {{ end=$(backup position '' | field end); backup idle "$idle_from" "$end" $(segments "$end" | tail -n 1); }}
        idle
        sql -c 'CREATE TABLE not_idle ()'
        idle
    """)
    assert output.split() == ["true", "false"]
