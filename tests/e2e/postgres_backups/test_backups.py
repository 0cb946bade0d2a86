"""One backup history for a replicated database, and restores from it."""

from __future__ import annotations

import gzip
import json
from hashlib import sha256
from pathlib import Path
from typing import Any

from fabfile.storage.backups.backup_file import checksum_trailer
from fabfile.storage.volumes.model import AWAITING_RESTORE, Placement
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import SnapshotKind
from nexus_agents.protocol.codec import encode
from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import DB, SECONDS, Postgres

DIRECTORY = "/var/lib/nexus-volumes/db-data"


def report(database: Postgres, *arguments: str) -> Any:
    result = database.lab.inv(*arguments, "--json", timeout=SECONDS)
    print(result.stderr)
    return json.loads(result.stdout)


def volume(database: Postgres) -> Any:
    (row,) = (row for row in report(database, "volume.list") if row["name"] == "db-data")
    return row


def last_dump(database: Postgres) -> float:
    """Return the time of the newest confirmed dump, or 0. The volume's own `last_backup` also counts recovery points."""
    return float(volume(database)["backup"]["destinations"]["local"]["last_backup"] or 0)


def back_up(database: Postgres, note: str) -> Any:
    database.sql(f"DROP TABLE IF EXISTS note; CREATE TABLE note (value) AS VALUES ('{note}')")
    result = report(database, "volume.backup", "db-data")
    assert not result["errors"]
    return result["backups"][0]


def local_client(database: Postgres, host: str, command: str) -> str:
    """Run psql or pg_dump as the owner, on this member's own copy."""
    return database.in_member(host, "sh", "-c", f"PGUSER=app PGPASSWORD=$POSTGRES_PASSWORD {command}")


def test_history_continues_and_an_absent_member_brings_no_data_back(database: Postgres) -> None:
    lab, first = database.lab, back_up(database, "first")
    lost = first["host"]
    if database.leader() != lost:
        lab.inv_ok("postgres.switchover", "--to", lost, "--yes")
    database.sql("UPDATE note SET value = 'only on the absent member'")
    with database.powered_off(lost):
        eventually(lambda: volume(database)["host"] != lost, SECONDS)
        database.leader()
        second = back_up(database, "second")
        history = {entry["id"]: entry["kind"] for entry in report(database, "volume.backups", "db-data")["backups"]}
        assert history[first["id"]] == history[second["id"]] == "dump"
        eventually(lambda: last_dump(database) >= second["at"] - 1, SECONDS)
        restore = ("volume.restore", "db-data", "--at", first["id"], "--yes")
        lab.kill_at("the previous data is saved", *restore)
        lab.inv_ok(*restore, timeout=SECONDS)
        assert database.sql("TABLE note") == "first"
    database.wait_ready()
    assert local_client(database, lost, "psql -XAtc 'TABLE note'").strip() == "first"
    assert volume(database)["ok"]


def test_scheduled_backups_and_drills(database: Postgres) -> None:
    started = back_up(database, "drilled")["at"]
    schedule = {"every": "1m", "keep": "30d", "drill": "1d"}
    mount = {"source": "db-data", "target": "/var/lib/postgresql/data", "backup": schedule}
    try:
        database.deploy(db={**DB, "volumes": [mount]})
        eventually(lambda: volume(database)["backup"]["drill"]["state"] != "pending", SECONDS, lambda: volume(database))
        assert volume(database)["backup"]["drill"]["state"] == "ok", volume(database)
        drill = report(database, "chaos.restore-volume", "db-data", "--yes")
        assert (drill["verdict"], drill["own_host"]) == ("PASS", False), drill
        eventually(lambda: last_dump(database) > started + 1, SECONDS, lambda: volume(database))
    finally:
        database.configure()
        database.lab.deploy_accepting_risks()


def test_dump_loads_into_the_single_server_of_an_environment(database: Postgres, tmp_path: Path) -> None:
    lab, file, staging = database.lab, str(tmp_path / "dump.gz"), ("--env", "staging")
    back_up(database, "production")
    lab.inv_ok("volume.backup", "db-data", file)
    lab.inv_ok("volume.download", "db-data", str(tmp_path / "downloaded.gz"))
    assert b"\nproduction\n" in gzip.decompress((tmp_path / "downloaded.gz").read_bytes())
    project = {"app": "shop", "services": {"sql": DB}, "environments": {"staging": {}}}
    lab.inventory.with_name("services.yml").write_text(json.dumps(project))
    try:
        lab.inv_ok("service.deploy", *staging, "--yes", timeout=SECONDS)
        lab.inv_ok("volume.restore", "sql-data", file, *staging, "--yes", timeout=SECONDS)
        assert "production" in lab.inv_ok("postgres.psql", *staging, "--", "-Atc", "TABLE note").split()
    finally:
        lab.inv("app.remove", "shop-staging", "--volumes", "--yes")
        database.configure()


def test_empty_members_wait_for_a_dump_of_the_previous_release(database: Postgres, tmp_path: Path) -> None:
    lab, file = database.lab, tmp_path / "dump.gz"
    back_up(database, "saved")
    dump = gzip.compress(local_client(database, database.leader(), "pg_dump --clean --if-exists --table=note").encode())
    file.write_bytes(dump + checksum_trailer(sha256(dump).hexdigest(), SnapshotKind.DUMP))
    lab.inv_ok("service.stop", "db", "--yes")
    try:
        assert report(database, "volume.backup", "db-data")["errors"]
        for host in database.workers:
            lab.run(host, f"rm -r {DIRECTORY}")
    finally:
        lab.inv_ok("service.start", "db", "--detach")
    try:
        eventually(lambda: [status["role"] for status in database.members().values()] == ["waiting"] * 3, SECONDS)
        assert not any(lab.run(host, f"find {DIRECTORY} -name PG_VERSION").strip() for host in database.workers)
        held = encode(Placement("db-data", "w1", AWAITING_RESTORE).value()).decode()  # as in a recovered cluster
        lab.inv_ok("consul", "--", "kv", "put", keys.VOLUMES.of("db-data"), held)
        eventually(lambda: not database.members(), SECONDS)
        for result in (lab.inv("deploy", "--yes"), lab.inv("status")):
            assert result.returncode != 0
            assert AWAITING_RESTORE in " ".join((result.stdout + result.stderr).split())
    finally:
        lab.inv_ok("volume.restore", "db-data", str(file), "--yes", timeout=SECONDS)
    assert database.sql("TABLE note") == "saved"
    # This supersedes the backup that failed above. Its host would otherwise retry it in a later test's failover.
    latest = back_up(database, "restored")
    eventually(lambda: last_dump(database) >= latest["at"] - 1, SECONDS)
    assert volume(database)["backup"]["state"] == "ok", volume(database)
