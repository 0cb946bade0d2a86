"""Extensions, `postgres.import` and `service.forward`, with one member and with three."""

from __future__ import annotations

import signal
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.e2e.support.lab import ROOT, eventually, services
from tests.e2e.support.postgres import CLIENT, DB, SECONDS, Postgres

MIGRATING = {
    **CLIENT,
    "database": "solo",
    "replicas": 1,
    "release": ["sh", "-c", "psql $$DATABASE_URL -c 'SELECT NULL::vector'"],
}
SOLO = {"solo": {"postgres": {"version": 17, "extensions": ["vector"]}}, "migrating": MIGRATING}
SSL_REQUEST = struct.pack("!II", 8, 80877103)


@pytest.fixture(scope="module")
def both(postgres_cluster: Postgres) -> Iterator[Postgres]:
    """Also the single server `solo`, whose client needs an extension in its first release command."""
    postgres_cluster.deploy(**SOLO)
    yield postgres_cluster
    postgres_cluster.deploy("--accept-risk", "remove:solo,backup-off:solo-data")
    postgres_cluster.lab.inv_ok("volume.remove", "solo-data", "--yes")


def test_extensions_change_without_a_restart(both: Postgres) -> None:
    started = both.sql("SELECT pg_postmaster_start_time()")
    both.configure(db={**DB, "postgres": {"version": 17, "extensions": ["missing"]}}, **SOLO)
    refused = both.lab.inv("service.deploy", "--yes")
    assert (bool(refused.returncode), "does not have missing" in refused.stderr) == (True, True)
    assert "extension earthdistance" in both.deploy(
        db={**DB, "postgres": {"version": 17, "extensions": ["earthdistance"]}}, **SOLO
    )
    assert "nothing changed" in both.deploy(**SOLO)
    assert both.sql("SELECT pg_postmaster_start_time() WHERE earth() > 0") == started


@pytest.mark.parametrize(("name", "options"), [("db", "-Fc"), ("solo", "-Ox")])
def test_import_replaces_the_data_only_if_the_dump_loads(both: Postgres, tmp_path: Path, name: str, options: str) -> None:
    lab, file, source = both.lab, tmp_path / "dump", f"hosted_{name}"

    def sql(text: str) -> str:
        return lab.inv("postgres.psql", name, "--", "-qAtc", text).stdout.strip()

    both.admin_sql(f"CREATE DATABASE {source};\n\\c {source}\nCREATE EXTENSION vector; CREATE TABLE moved AS SELECT 7;")
    dump = bytes.fromhex(
        both.in_member(both.leader(), "sh", "-c", f"pg_dump -U nexus_admin {options} {source} | od -An -vtx1")
    )
    sql("CREATE DATABASE queue")
    file.write_bytes(dump[:-20] if name == "db" else dump.replace(b"CREATE TABLE", b"CREATE NONSENSE"))
    failed = lab.inv("postgres.import", str(file), "--name", name, "--yes", timeout=SECONDS)
    assert (bool(failed.returncode), "is unchanged" in failed.stderr, sql("TABLE moved")) == (True, True, ""), failed.stderr
    file.write_bytes(dump)
    output = lab.inv_ok("postgres.import", str(file), "--name", name, "--yes", timeout=2 * SECONDS)
    assert all(text in output for text in ("queue", "trusted code", "previous data is saved")), output
    assert sql("ALTER TABLE moved ADD n int; TABLE moved") == "7|"


@pytest.mark.parametrize("arguments", [["db"], ["solo", "--password"]])
def test_forward_serves_a_connection_pool(both: Postgres, arguments: list[str]) -> None:
    argv = both.lab.argv("service.forward", *arguments)
    with (
        subprocess.Popen(argv, cwd=ROOT, env=both.lab.env(), stdout=subprocess.PIPE, text=True) as process,
        ExitStack() as stack,
    ):
        stack.callback(process.wait, SECONDS)
        stack.callback(process.send_signal, signal.SIGINT)
        assert process.stdout
        url = urlsplit(process.stdout.readline().strip())
        assert (url.username, bool(url.password), url.path) == ("app", "--password" in arguments, "/app")
        for client in [stack.enter_context(socket.create_connection((url.hostname, url.port or 0), 60)) for _ in range(15)]:
            client.sendall(SSL_REQUEST)
            assert client.recv(1) == b"N"
    assert process.returncode == 0


def test_list_shows_resource_usage(both: Postgres) -> None:
    eventually(lambda: (db := services(both.lab)["db"])["cpu_percent"] and db["memory_bytes"] > 100e6)
