"""An idle database's archive, with a real PostgreSQL, Consul, restic, repository server and key service."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from fabfile.common.resources import REMOTE_DIR
from nexus_agents.backups.archiver import Archiver
from nexus_agents.backups.manager.key_service import KeyServer
from nexus_agents.backups.manager.takeovers import TakeoverCheck
from nexus_agents.backups.progress import Progress
from nexus_agents.backups.source import Source
from nexus_agents.common.runtime import Thread
from nexus_agents.protocol import keys
from nexus_agents.protocol.archive import ArchiveReport, stored_batches
from nexus_agents.protocol.backups import BackupPolicies, ManagerSecrets, RepositoryStatus, WorkerSettings, archive_name
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.postgres import BACKUP_SCRIPT, SERVER
from tests.support.polling import wait_for
from tests.support.restic import restic_binary

from .manager.test_agent import LOCAL, POLICY, Cluster

INSTALLATIONS = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
ARCHIVE = archive_name("data")
HEALTH_CHECK = "SELECT pg_logical_emit_message(true, 'nexus', '')"
pytestmark = [pytest.mark.linux, pytest.mark.slow, pytest.mark.skipif(not INSTALLATIONS, reason="requires PostgreSQL")]


@dataclass(frozen=True, slots=True)
class LocalSource(Source):
    """A database that runs without a container. Its socket is in `runtime_dir`."""

    def dump_argv(self, service: str, command: Sequence[str]) -> list[str]:  # noqa: ARG002
        script = (REMOTE_DIR / BACKUP_SCRIPT).read_text().replace("/run/postgresql", str(self.runtime_dir))
        variables = [f"NEXUS_PG_VERSION={INSTALLATIONS[-1].parts[-3]}", "NEXUS_PG_ADMIN_PASSWORD="]
        return ["env", *variables, "bash", "-c", script, "backup.sh", *command[len(SERVER) :]]


class Database:
    """A server with the table `t`, whose archive the primary has confirmed."""

    def __init__(self, stack: ExitStack, cluster: Cluster) -> None:
        self.cluster, self.directory = cluster, Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._user = "nobody" if os.getuid() == 0 else None  # PostgreSQL refuses to run as root
        if self._user:
            shutil.chown(self.directory, self._user)
        self._run("initdb", "--username=nexus_admin", "--no-sync", "data")
        options = f"-k {self.directory} -c listen_addresses= -c wal_keep_size=128MB -c autovacuum=off"
        self._run("pg_ctl", "start", "-D", "data", "-l", "log", "-o", options)
        stack.callback(self._run, "pg_ctl", "stop", "-D", "data", "-m", "immediate")
        self.psql = [str(INSTALLATIONS[-1].with_name("psql")), "-XqAt", "-h", str(self.directory), "postgres", "nexus_admin"]
        self.sql("CREATE TABLE t (n int)", "CREATE SEQUENCE s")
        cluster.put(keys.BACKUP_POLICIES, BackupPolicies(volumes={"data": replace(POLICY, continuous=86400)}))
        secrets = decode(ManagerSecrets, Path(cluster.settings.secrets).read_bytes())
        takeovers = TakeoverCheck(cluster.client, cluster.keyring, cluster.settings, shared=())
        server = stack.enter_context(KeyServer(LOCAL, cluster.settings.port, cluster.client, secrets, takeovers))
        Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        self.loop = cluster.loop()
        self.confirm()
        assert self.archiver().take_base().base_at
        self.confirm()

    def _run(self, program: str, *arguments: str) -> None:
        argv = [str(INSTALLATIONS[-1].with_name(program)), *arguments]
        subprocess.run(argv, cwd=self.directory, user=self._user, stdout=subprocess.DEVNULL, check=True)

    def sql(self, *statements: str) -> None:
        subprocess.run([*self.psql, *(f"--command={each}" for each in statements)], capture_output=True, check=True)

    def archiver(self) -> Archiver:
        settings = WorkerSettings(host="w1", managers=(LOCAL,), port=self.cluster.settings.port, restic=str(restic_binary()))
        source, cache = LocalSource("data", runtime_dir=self.directory), str(self.directory / "cache")
        return Archiver(
            source, settings, "near", consul=self.cluster.consul, token="w1", progress=Progress(), cache_dir=cache
        )

    def confirm(self) -> RepositoryStatus:
        """Let the primary do all its work."""
        self.cluster.now = max(self.cluster.now, time.time()) + 5
        wait_for(lambda: not (self.loop.step() or self.loop.jobs.by_volume))
        return self.cluster.state.status(ARCHIVE, "near")

    def run_scheduled(self) -> ArchiveReport:
        report = self.archiver().ship_wal(skip_if_idle=True)
        assert report.failure is None
        self.confirm()
        return report


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with ExitStack() as stack:
        yield Database(stack, Cluster(stack, tmp_path))


def test_idle_database_does_not_contact_its_destination(database: Database) -> None:
    before, storage = database.confirm(), database.cluster.storage
    away = storage.rename(storage.with_name("away"))  # any request would now fail, or create a new repository
    for _ in range(2):
        database.sql(HEALTH_CHECK, "CHECKPOINT", "TABLE t", HEALTH_CHECK)
        report = database.run_scheduled()
        assert report.idle_until > before.shipped_at
        assert database.confirm() == replace(before, idle_until=report.idle_until)
    away.rename(storage)
    requested = database.archiver().ship_wal()  # as before a restore
    assert stored_batches(database.cluster.restic(ARCHIVE).snapshots())[-1].batch.until == requested.shipped_until
    assert requested.shipped_until > report.idle_until


def test_every_change_is_uploaded_by_the_next_run(database: Database) -> None:
    def is_uploaded() -> bool:
        before = database.confirm().shipped_at
        return database.run_scheduled().shipped_until > before

    for change in ("INSERT INTO t VALUES (1)", "SELECT nextval('s')", "SELECT pg_logical_emit_message(true, 'app', '')"):
        database.sql(HEALTH_CHECK, "SET synchronous_commit = off", change)
        assert (is_uploaded(), is_uploaded()) == (True, False), change

    with subprocess.Popen(database.psql, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as session:
        assert session.stdin
        assert session.stdout
        session.stdin.write("BEGIN; INSERT INTO t VALUES (2) RETURNING n;\n")
        session.stdout.readline()
        assert (is_uploaded(), is_uploaded()) == (True, False)
        session.communicate("COMMIT;\n")
    assert is_uploaded()  # although the commit is its only new record
