"""Run the PostgreSQL commands of docs/guides/back-up-databases.md."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
import yaml

GUIDE = Path(__file__).parents[3] / "docs/guides/back-up-databases.md"
PROGRAMS = [path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not PROGRAMS, reason="needs a PostgreSQL server")]


def test_dump_loads_although_init_scripts_have_created_its_tables() -> None:
    block = GUIDE.read_text().partition("## PostgreSQL")[2].split("```")[1].removeprefix("yaml")
    recipe, user = yaml.safe_load(block)["services"]["db"], None if os.getuid() else "nobody"
    with tempfile.TemporaryDirectory() as home:  # another user cannot enter pytest's directories
        if user:
            shutil.chown(home, user)
        env = {"PATH": f"{PROGRAMS[0]}:{os.defpath}", "PGHOST": home, "PGDATA": f"{home}/data", "PGUSER": "postgres"}

        def run(*argv: str, stdin: bytes = b"") -> bytes:
            return subprocess.check_output(argv, input=stdin, env=env, cwd=home, user=user)

        run("initdb", "--no-sync", "--auth=trust", "-U", "postgres")
        run("pg_ctl", "start", "--log=log", "-o", f"-h '' -k {home}")
        try:
            run("createdb", "app")
            run("psql", "app", "-c", "CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
            dump = run(*recipe["backup"])
            run("psql", "app", "-c", "DELETE FROM t WHERE n = 2")
            run(*recipe["restore"], stdin=dump)
            assert run("psql", "app", "-Atc", "SELECT n FROM t ORDER BY n") == b"1\n2\n"
        finally:
            run("pg_ctl", "stop", "--mode=immediate")
