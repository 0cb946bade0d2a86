"""A schema with everything that a backup must restore, and a comparison of two PostgreSQL servers."""

from __future__ import annotations

import shlex
from pathlib import Path

from fabfile.config.model.postgres import SERVER
from tests.e2e.support.lab import Lab
from tests.e2e.support.postgres import WORKERS

SQL_DIRECTORY = Path(__file__).parent / "database"
SCHEMA, SETTINGS, _CATALOGS = ((SQL_DIRECTORY / f"{name}.sql").read_text() for name in ("schema", "settings", "catalogs"))
EXTENSIONS = ["vector", "citext", "cube"]  # SCHEMA requires them
CONTENTS = {"tables": 7, "rows": 211}  # of SCHEMA and SETTINGS

# A Bash script that prints the catalogs and the tables' checksums of each database, in a server's container.
DESCRIBE = f"""
set -eo pipefail
export PGUSER=nexus_admin PGCLIENTENCODING=UTF8 PGOPTIONS='-c search_path=pg_catalog -c role=none'
psql -XAtd template1 -c 'SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1' | while read -r name; do
  echo "== $name"
  PGDATABASE=$name psql -XqAt -v ON_ERROR_STOP=1 <<<{shlex.quote(_CATALOGS)} | sort
done
"""  # noqa: S608


def without_pgvector() -> tuple[list[str], str]:
    """Return EXTENSIONS and SCHEMA for the official image, which has only PostgreSQL's own extensions."""
    schema = SCHEMA.replace("vector(3)", "real[]").replace("hnsw (embedding vector_l2_ops)", "gist (box)")
    return [name for name in EXTENSIONS if name != "vector"], schema


def run_sql(lab: Lab, server: str, sql: str) -> str:
    """Run statements as the superuser, through a single server or a member."""
    return _run(lab, server, shlex.join([*SERVER, "admin", "-XqAt", "-v", "ON_ERROR_STOP=1"]), sql)


def describe(lab: Lab, server: str) -> list[str]:
    """Return the output of DESCRIBE for the leader."""
    script = f"""[ -z "$NEXUS_PG_NAME" ] || export PGHOST=$(echo $NEXUS_PG_NAME-{{1,2,3}} | tr ' ' ,)
        export PGTARGETSESSIONATTRS=primary PGPASSWORD=$NEXUS_PG_ADMIN_PASSWORD {DESCRIBE}"""
    return _run(lab, server, shlex.join(["bash", "-c", script]), "").splitlines()


def _run(lab: Lab, server: str, command: str, stdin: str) -> str:
    host = next(node for node in WORKERS if lab.run(node, f"docker ps -qf 'name=^nexus-svc-{server}$'").strip())
    return lab.run(host, f"docker exec -i nexus-svc-{server} {command}", stdin=stdin)
