"""A deploy that fails or hangs around a migration leaves the site running, and does not block its fix."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.support.lab import eventually, service_host
from tests.e2e.support.postgres import CLIENT, SECONDS, Postgres
from tests.e2e.support.recovery_points import Single, single_server
from tests.e2e.support.workloads import set_secret

PSQL = 'psql -At -v ON_ERROR_STOP=1 "$DATABASE_URL" -c "$0"'


@pytest.fixture(scope="module")
def single(postgres_cluster: Postgres) -> Iterator[Single]:
    with single_server(postgres_cluster) as server:
        yield server


def configure(single: Single, release: str, command: str = "exec sleep infinity") -> None:
    """Write the service `app`, with SQL as its release command."""
    app: dict[str, Any] = {"replicas": 1, "database": single.name, "release": ["sh", "-c", PSQL, release]}
    single.database.configure(**{single.name: single.entry, "app": CLIENT | app | {"command": ["sh", "-c", command]}})


def test_running_version_gets_the_new_password_without_its_migration(single: Single) -> None:
    lab = single.database.lab
    configure(single, "CREATE TABLE first ()")  # like a migration tool, it fails on a newer schema
    lab.inv_ok("service.deploy", "--yes", timeout=SECONDS)
    configure(single, "SELECT 1 / 0", "exit 2")  # the published version is then not the running one
    assert lab.inv("service.deploy", "--yes", timeout=SECONDS).returncode == 1

    set_secret(lab, f"{single.name.upper()}_PASSWORD", "another-password")
    configure(single, "CREATE TABLE second ()", "exit 3")
    result = lab.inv("service.deploy", "--yes", timeout=SECONDS)
    assert (result.returncode, "restarting the previous version" in result.stderr) == (1, True), result.stderr
    assert lab.inv_ok("service.exec", "app", "--", "sh", "-c", PSQL, "SELECT count(*) FROM second").split()[0] == "0"


def test_fix_names_the_hung_migration_and_how_to_end_it(single: Single) -> None:
    lab, hung = single.database.lab, "SELECT count(*) FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(3600)'"
    configure(single, "SELECT pg_sleep(3600)")
    with lab.start_inv("service.deploy", "--yes") as deploy:
        eventually(lambda: single.sql(hung) == "1", SECONDS)
        deploy.terminate()

    configure(single, "SELECT 'fixed'")
    messages = lab.kill_at("if that is safe, end it", "service.deploy", "--yes")
    assert "waiting for an earlier release command" in messages
    assert single.sql(hung) == "1"
    lab.inv_ok(*messages.partition("if that is safe, end it: inv ")[2].splitlines()[0].split())
    lab.inv_ok("service.deploy", "--yes", timeout=SECONDS)
    assert service_host(lab, "app")
