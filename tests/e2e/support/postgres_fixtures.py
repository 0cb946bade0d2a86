"""The fixtures of the `postgres` parts. A run has one cluster, because building the members' image takes minutes.

NEXUS_TEST_POSTGRES_HOSTS names the hosts.yml of a run with NEXUS_LAB_KEEP=1, and reuses its cluster.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.e2e.support.backups import REPOSITORIES, write_project
from tests.e2e.support.lab import Lab
from tests.e2e.support.postgres import SECONDS, WORKERS, Postgres

# With three managers, the idle cluster would use most of a small machine. The part `headline` has three.
_ROLES = {"m2": ["manager", "loadbalancer"], **{name: ["worker"] for name in WORKERS}}


@pytest.fixture(scope="session")
def postgres_cluster(request: pytest.FixtureRequest) -> Postgres:
    if existing := os.environ.get("NEXUS_TEST_POSTGRES_HOSTS"):
        database = Postgres(Lab(Path(existing)))
    else:
        database = Postgres(request.getfixturevalue("baseline").new_nodes())
        write_project(database.lab, roles=_ROLES, backups={"local": {"host": "m2", "path": REPOSITORIES}}, services={})
        database.provide_images()
    database.configure()
    database.lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=4 * SECONDS)
    return database


@pytest.fixture
def database(postgres_cluster: Postgres) -> Postgres:
    """Three ready members of `db` on m1, w1 and w2, and the manager m2 with the repository `local`."""
    postgres_cluster.wait_ready()
    return postgres_cluster
