"""Back up a single server's database to the repository that `init` writes, and fill that repository."""

from __future__ import annotations

import json
from pathlib import Path

from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.new_user import BALANCER, BALANCER_ADDRESS, NewUser, new_user
from tests.e2e.support.postgres import SECONDS
from tests.e2e.support.postgres_image import provide_substitute
from tests.e2e.support.recovery_points import as_option, next_second

COMPOSE = "services: {db: {image: 'postgres:17', environment: {POSTGRES_PASSWORD: dev}}}"
PSQL = "nexus postgres.psql db -- -Atc"
RESIZE = "sed -Ei 's/max_size: [0-9]+[GM]/max_size: {}/' hosts.yml && nexus deploy --hosts all"


def has_restorable_range(user: NewUser) -> bool:
    user.run("nexus volume.backups db --json >~/backups.json")
    return bool(json.loads((user.home / "backups.json").read_text())["ranges"])


def test_full_repository_recovers_and_undoes_a_mistake(fresh_lab: Lab, tmp_path: Path) -> None:
    with new_user(fresh_lab, tmp_path) as user:
        user.run("mkdir shop && cd shop")
        (user.directory / "compose.yml").write_text(COMPOSE)
        provide_substitute(user.docker, BALANCER)
        user.run(f"nexus init root@{BALANCER_ADDRESS} && {RESIZE.format('1M')}")
        user.run(f"{PSQL} 'CREATE TABLE t AS SELECT md5(n::text) FROM generate_series(1, 200000) n'")  # noqa: S608
        assert "max_size" in user.run("nexus volume.backup db --yes || nexus status || true")

        user.run(f"{RESIZE.format('1G')} && nexus volume.backup db --yes")
        # A restore to a time needs a base backup, which the full repository has rejected.
        eventually(lambda: has_restorable_range(user), SECONDS)
        moment = as_option(next_second())
        user.run(f"{PSQL} 'DROP TABLE t' && nexus volume.restore db --at '{moment}' --yes")
        assert "200000" in user.run(f"{PSQL} 'SELECT count(*) FROM t'")  # noqa: S608
