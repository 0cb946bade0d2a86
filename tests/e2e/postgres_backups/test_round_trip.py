"""A database that a deploy created with extensions is backed up, drilled and restored."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.support.catalogs import CONTENTS, EXTENSIONS, SCHEMA, SETTINGS, describe, run_sql
from tests.e2e.support.postgres import SECONDS, Postgres
from tests.e2e.support.recovery_points import as_option, next_second, wait_for_open_range


@pytest.fixture(scope="module", params=[1, 3])
def server(postgres_cluster: Postgres, request: pytest.FixtureRequest) -> Iterator[str]:
    """The single server or the first member of a database with SCHEMA and a backup."""
    lab, name = postgres_cluster.lab, f"shop{request.param}"
    postgres_cluster.deploy(**{name: {"postgres": {"version": 17, "extensions": EXTENSIONS}, "replicas": request.param}})
    instance = name if request.param == 1 else f"{name}-1"
    for sql in (SCHEMA, SETTINGS):
        run_sql(lab, instance, sql)
    lab.inv_ok("volume.backup", volume_of(name))
    yield instance
    postgres_cluster.configure()
    lab.deploy_accepting_risks()


def volume_of(server: str) -> str:
    return f"{server.removesuffix('-1')}-data"


def drill(cluster: Postgres, server: str) -> Any:
    result = cluster.lab.inv("chaos.restore-volume", volume_of(server), "--host", "w2", "--yes", "--json", timeout=SECONDS)
    print(result.stderr)
    return json.loads(result.stdout)


@pytest.mark.parametrize("kind", ["point", "dump"])
def test_restore_has_the_catalogs_and_rows_of_the_source(postgres_cluster: Postgres, server: str, kind: str) -> None:
    lab, volume = postgres_cluster.lab, volume_of(server)
    source, dumps = describe(lab, server), json.loads(lab.inv("volume.backups", volume, "--json").stdout)["backups"]
    wait_for_open_range(postgres_cluster, volume)
    at = as_option(next_second()) if kind == "point" else dumps[-1]["id"]
    run_sql(lab, server, "DELETE FROM shop.lines")
    assert describe(lab, server) != source
    lab.inv_ok("volume.restore", volume, "--at", at, "--yes", timeout=SECONDS)
    assert describe(lab, server) == source


def test_drill_uses_only_the_memory_that_is_free(postgres_cluster: Postgres, server: str) -> None:
    lab = postgres_cluster.lab

    def leave_free(size_mb: int) -> None:
        stat = lab.run("w2", "cd /sys/fs/cgroup; cat nexus.slice/memory.stat memory/nexus.slice/memory.stat", check=False)
        sizes = {name: int(value) >> 20 for name, value in map(str.split, stat.splitlines())}
        used = sizes["anon"] + sizes["shmem"] if "anon" in sizes else sizes["total_rss"] + sizes["total_shmem"]
        # Placement counts 64 MiB for each server and client, and 128 for each proxy.
        limit = max(used, 448 if server.endswith("-1") else 320) + size_mb
        lab.run("w2", f"systemctl set-property --runtime nexus.slice MemoryMax={limit}M")

    before = lab.run("w2", "systemctl show -P MemoryMax nexus.slice").strip()
    try:
        # The range from before a restore stays open until the restored server's first upload.
        wait_for_open_range(postgres_cluster, volume_of(server), after=time.time())
        leave_free(170)
        passed = drill(postgres_cluster, server)
        assert (passed["verdict"], passed["restored"]) == ("PASS", CONTENTS), passed
        assert (passed["dump"]["verdict"], passed["dump"]["restored"]) == ("PASS", CONTENTS), passed
        lab.run("w2", f"systemctl set-property --runtime nexus.slice MemoryMax={before}")
        run_sql(lab, server, "CREATE TABLE wide AS SELECT repeat('x', 80000000)")
        lab.inv_ok("volume.backup", volume_of(server))
        leave_free(170)
        killed = drill(postgres_cluster, server)["dump"]
        assert (killed["verdict"], killed["reason"]) == ("UNKNOWN", "no-memory"), killed
    finally:
        lab.run("w2", f"systemctl set-property --runtime nexus.slice MemoryMax={before}")
