"""Follow docs/guides/postgres.md and docs/reference/postgres.md, mostly with single servers beside the replicated one."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest

from tests.e2e.support.database_image import ensure_database_image
from tests.e2e.support.lab import ROOT, Lab, remove_volumes
from tests.e2e.support.postgres import CLIENT, SECONDS, Postgres, Writer

ON_W1 = {"labels": {"host": "w1"}}


@pytest.fixture
def name(database: Postgres) -> Iterator[str]:
    """A new prefix for databases, because their backups outlive them. They are removed afterwards."""
    prefix, lab = f"pg{token_hex(3)}", database.lab
    yield prefix
    database.configure()
    lab.deploy_accepting_risks()
    directories = lab.run("w1", "ls /var/lib/nexus-volumes").split()
    remove_volumes(lab, *sorted((entry for entry in directories if entry.startswith(prefix)), reverse=True))


def client_of(name: str) -> dict[str, Any]:
    return {**CLIENT, **ON_W1, "replicas": 1, "database": name}


def query(lab: Lab, sql: str) -> str:
    """Run SQL with the DATABASE_URL of `web`, and return the output or the error."""
    psql = "sh -c 'psql -XqAt $DATABASE_URL 2>&1'"
    return lab.run("w1", f"docker exec -i $(docker ps -qlf name=nexus-svc-web) {psql}", check=False, stdin=sql).strip()


def enter(lab: Lab, text: str, *arguments: str) -> None:
    subprocess.run(lab.argv(*arguments), input=text, text=True, cwd=ROOT, env=lab.env(), timeout=SECONDS, check=True)


def change_password(lab: Lab, name: str, role: str, secret: str) -> None:
    password = f"it's/@ {token_hex(8)}"
    enter(lab, f"{password}\n" * 2, "postgres.psql", name, "--admin", "--", "-c", rf"\password {role}")
    enter(lab, password, "secrets.set", secret, "--yes")


def guide_sql(start: str) -> str:
    return re.findall(rf"```sql\n *({start}.*?)```", (ROOT / "docs/guides/postgres.md").read_text(), re.DOTALL)[0]


def psql(lab: Lab, sql: str, *arguments: str) -> str:
    argv = lab.argv("postgres.psql", *arguments)
    return subprocess.run(argv, input=sql, text=True, cwd=ROOT, env=lab.env(), capture_output=True, check=True).stdout


def test_slow_statements_and_lock_waits_are_found_without_their_values(database: Postgres) -> None:
    lab, hidden = database.lab, token_hex(8)
    database.sql("CREATE TABLE waits AS SELECT 'a' AS s")
    with ThreadPoolExecutor() as pool:
        update = "BEGIN; UPDATE waits SET s = 'VALUE'; SELECT pg_sleep(4); COMMIT".replace("VALUE", hidden)
        list(pool.map(database.sql, [update] * 2))
    database.admin_sql(f"CREATE ROLE waiting PASSWORD '{hidden}'; DROP ROLE waiting")
    slowest, log = (
        psql(lab, guide_sql("BEGIN"), "--admin", "--", "-d", "postgres"),
        lab.inv_ok("logs", "db", "--since", "5m"),
    )
    assert ("UPDATE waits SET s = $1" in slowest, "still waiting" in log) == (True, True), slowest + log
    assert hidden not in slowest + log + psql(lab, guide_sql("BEGIN").replace("LIMIT 10", ""), "--admin")
    assert "waits|1" in psql(lab, guide_sql("SELECT format"), "--", "-At").split()
    assert database.sql("DROP TABLE waits; SELECT count(*) FROM pg_extension WHERE extname = 'pg_stat_statements'") == "0"


def test_new_database_and_its_password(database: Postgres, name: str, tmp_path: Path) -> None:
    lab, secret, plan = database.lab, f"{name.upper()}_PASSWORD", str(tmp_path / "plan.json")
    entry = {"postgres": {"version": 17, "parameters": {"max_connections": 23}}, **ON_W1}
    database.configure(**{name: entry}, web=client_of(name))
    assert f"a dump of {name} every 1h" in str(lab.inv("plan", "--out", plan))
    assert secret not in json.dumps(lab.secrets())
    print(lab.inv_ok("deploy", plan, "--yes", timeout=SECONDS))
    assert query(lab, "SELECT user; SHOW is_superuser; SHOW max_connections").split() == ["app", "off", "23"]

    assert "permission denied" in query(lab, "CREATE EXTENSION vector")
    lab.inv_ok("postgres.psql", name, "--admin", "--", "-c", "CREATE EXTENSION vector")
    assert query(lab, "CREATE EXTENSION pg_trgm; CREATE TABLE t AS SELECT '[1,2]'::vector") == ""

    change_password(lab, name, "app", secret)
    assert "authentication failed" in query(lab, "TABLE t")
    lab.inv_ok("service.deploy", "--yes", timeout=SECONDS)
    assert query(lab, "TABLE t") == "[1,2]"

    for broken in ({}, {"release": ["false"]}, {"command": ["false"]}):
        enter(lab, token_hex(8), "secrets.set", secret, "--yes")
        database.configure(**{name: entry}, web=client_of(name) | broken)
        print(result := lab.inv("service.deploy", "--yes", timeout=SECONDS))
        assert (result.returncode, query(lab, "TABLE t")) == (bool(broken), "[1,2]")


def test_adopting_what_init_wrote(database: Postgres, name: str) -> None:
    lab, secret = database.lab, f"{name.upper()}_PASSWORD"
    written = {
        "image": "postgres:17",
        "port": 5432,
        "env": {"POSTGRES_USER": "app"},
        "secrets": {"POSTGRES_PASSWORD": secret},
        "volumes": [f"{name}-data:/var/lib/postgresql/data"],
        "check": {"exec": ["pg_isready", "-h", "127.0.0.1"]},
        "backup": ["pg_dump", "-U", "app", "--clean", "--if-exists"],
        "restore": ["psql", "-U", "app", "-q", "-v", "ON_ERROR_STOP=1"],
    }
    enter(lab, token_hex(8), "secrets.set", secret)
    database.deploy(**{name: {**written, **ON_W1}})
    enter(lab, "CREATE TABLE t AS SELECT 7", "service.exec", name, "--", "psql", "-U", "app")
    for kept in ({key: written[key] for key in ("image", "env", "secrets", "volumes")}, {}):
        print(database.deploy(**{name: {"postgres": 17, **kept, **ON_W1}}, web=client_of(name)))
        assert query(lab, "TABLE t; SHOW is_superuser").split() == ["7", "on"]


def test_major_upgrade_by_dump_and_restore(database: Postgres, name: str, tmp_path: Path) -> None:
    lab, new, dump = database.lab, f"{name}new", str(tmp_path / "db.sql.gz")
    image = ensure_database_image(print, ["w1"])  # with the PostgreSQL of this machine's Debian release
    version = int(lab.run("w1", f"docker run --rm --network none {image} ls /usr/lib/postgresql"))
    env = {"PATH": f"/usr/lib/postgresql/{version}/bin:/usr/bin:/bin", "LANG": "C.UTF-8"}
    if version == 17:
        pytest.skip("this machine's Debian release has no older PostgreSQL")
    old = {name: {"postgres": version, "image": image, "env": env, **ON_W1}}
    database.deploy(**old, web=client_of(name))
    schema = "CREATE EXTENSION pg_trgm; CREATE TABLE t (n serial, s text); CREATE INDEX ON t USING gin (s gin_trgm_ops)"
    assert query(lab, f"{schema}; INSERT INTO t DEFAULT VALUES; SHOW server_version").startswith(f"{version}.")

    both = {**old, new: {"postgres": 17, **ON_W1}}
    database.deploy(**both, web=client_of(name))
    lab.inv_ok("service.stop", "web", "--yes")
    lab.inv_ok("volume.backup", f"{name}-data", dump, "--yes")
    print(lab.inv_ok("volume.restore", f"{new}-data", dump, "--yes", timeout=SECONDS))
    database.configure(**both, web=client_of(new))
    lab.inv_ok("deploy", "--yes", timeout=SECONDS)
    lab.inv_ok("service.start", "web")
    assert query(lab, "INSERT INTO t DEFAULT VALUES; SELECT n FROM t; SHOW is_superuser").split() == ["1", "2", "off"]
    assert query(lab, "ALTER TABLE t ADD x int; SHOW server_version").startswith("17.")

    database.configure(**both, web=client_of(name))
    lab.inv_ok("deploy", "--yes", timeout=SECONDS)
    assert query(lab, "SELECT n FROM t") == "1"


def test_members_replicate_with_a_changed_superuser_password(database: Postgres) -> None:
    with Writer(database) as writer:
        change_password(database.lab, "db", "nexus_admin", "DB_ADMIN_PASSWORD")
        database.deploy()
        database.wait_ready()
        writer.wait_for_rows()
    print(f"longest pause: {writer.longest_pause():.1f} s")
    assert not writer.missing()


def test_deploy_gives_three_members_the_owners_new_password(database: Postgres) -> None:
    lab, password = database.lab, f"it's/@ \\ü {token_hex(8)}"
    with Writer(database) as writer:
        enter(lab, password, "secrets.set", "DB_PASSWORD", "--yes")
        assert "change the password of app" in database.deploy()
        writer.wait_for_rows()
    assert not writer.missing()
    assert password not in lab.inv_ok("logs", "db")

    database.admin_sql("ALTER ROLE app PASSWORD 'other'")
    rejected = lab.inv("service.deploy", "--yes")
    enter(lab, f"{password}\n" * 2, "postgres.psql", "--admin", "--", "-c", r"\password app")
    assert (rejected.returncode, "DB_PASSWORD" in rejected.stderr) == (1, True), rejected
    database.deploy()


def test_deploy_refuses_a_superuser_password_that_the_members_reject(database: Postgres) -> None:
    enter(database.lab, token_hex(8), "secrets.set", "DB_ADMIN_PASSWORD", "--yes")
    refused = database.lab.inv("service.deploy", "--yes")
    database.lab.inv_ok("secrets.set", "DB_ADMIN_PASSWORD", "--previous", "--yes")
    assert r"\password nexus_admin" in refused.stderr, refused
    assert "nothing changed" in database.deploy()
