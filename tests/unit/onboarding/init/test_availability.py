"""The databases that `init` replicates, and the single points of failure that it names."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.cluster import Host
from fabfile.config.placement.capacity import Workload
from fabfile.config.services.parser import parse_services
from fabfile.config.yaml.file_reader import null_reader
from fabfile.onboarding.init.availability import cluster_points
from fabfile.onboarding.init.inventory import render_hosts_file, worker_capacity
from fabfile.onboarding.init.model import Application
from fabfile.session.workspace.hosts_file import load_hosts_text
from nexus_agents.protocol.dns import DnsProvider, DnsSettings
from nexus_agents.protocol.spec import ServiceSpec
from tests.support.samples.cluster import bare_facts
from tests.unit.onboarding.init.test_application import describe

HOSTS = [Host(name, name, ("manager", "worker", "loadbalancer")) for name in "abc"]
WORKERS = worker_capacity(HOSTS, dict.fromkeys("abc", bare_facts(memory_kb=980_000)), Workload())
WEB = "image: shop, ports: ['80:80'], depends_on: [db], environment: {DATABASE_URL: 'postgres://postgres:dev@db/postgres'}"
OTHER = ServiceSpec(name="web", revision="1", memory_mb=300)
PASSWORD = "environment: {POSTGRES_PASSWORD: dev}"
PLAIN = f"image: 'postgres:17', {PASSWORD}"


def convert(
    directory: Path, db: str, files: dict[str, str] | None = None, workers: Any = WORKERS, web: str = WEB
) -> tuple[Application, dict[str, Any]]:
    compose = f"services: {{web: {{{web}}}, db: {{{db}}}}}\nsecrets: {{pass: {{file: pass.txt}}}}"
    return describe(directory, {"compose.yml": compose, **(files or {})}, capacity=workers, can_back_up=True)


@pytest.mark.parametrize(
    ("db", "expected"),
    [
        (f"image: 'postgres:${{V:-16.4}}-alpine3.20', {PASSWORD}", {"postgres": 16}),
        (f"image: docker.io/library/postgres, {PASSWORD}", {"postgres": 18}),
        (f"{PLAIN}, healthcheck: {{test: pg_isready}}, restart: always, user: postgres, ports: ['5432:5432']", {}),
        (f"{PLAIN}, expose: [5432], hostname: pg, stop_grace_period: 1m", {"aliases": ["pg"]}),
        (f"{PLAIN}, command: postgres -c work_mem=8MB", {"postgres": {"version": 17, "parameters": {"work_mem": "8MB"}}}),
        ("image: 'postgres:17', env_file: .env", {}),
    ],
)
def test_official_image_is_replicated(tmp_path: Path, db: str, expected: dict[str, Any]) -> None:
    dotenv = {".env": "POSTGRES_PASSWORD=dev\nPOSTGRES_HOST=db\nPOSTGRES_DB=postgres\nSECRET_KEY=a\n"}
    app, services = convert(tmp_path, f"{db}, networks: [back]", dotenv, web=f"{WEB}, networks: [front, back]")
    assert {"replicas": 3, **expected}.items() <= services["db"].items(), app.comments
    server = parse_services(app.files["services.yml"], Path("services.yml"), null_reader, {}).service("db")
    password = server.secrets["POSTGRES_PASSWORD"]
    url = f"postgres://{server.env['POSTGRES_USER']}:${{secret:{password}}}@db/{server.env['POSTGRES_DB']}"
    assert (services["web"]["env"]["DATABASE_URL"], app.random_secrets, app.has_backups) == (url, [password], True)
    assert [point.subject for point in app.single_points] == ["web"]


def test_password_file_stays_the_clients_secret(tmp_path: Path) -> None:
    db = "image: postgres, secrets: [pass], environment: {POSTGRES_PASSWORD_FILE: /run/secrets/pass}"
    app, services = convert(tmp_path, db, {"pass.txt": "dev"}, web="image: shop, ports: ['80:80'], secrets: [pass]")
    assert [services["db"]["secrets"]["POSTGRES_PASSWORD"]] == app.random_secrets


@pytest.mark.parametrize(
    ("db", "files", "reason"),
    [
        (f"image: 'postgis/postgis:17-3.5', {PASSWORD}", {}, "official"),
        (f"image: 'postgres:13', {PASSWORD}", {}, "14"),
        (f"{PLAIN}, volumes: ['./a.sql:/docker-entrypoint-initdb.d/a.sql']", {"a.sql": "SELECT 1"}, "init scripts"),
        (f"{PLAIN}, volumes: ['./missing:/docker-entrypoint-initdb.d:ro']", {}, "init scripts"),
        (f"{PLAIN}, volumes: ['/srv/pg:/var/lib/postgresql/data']", {}, "named volume"),
        (f"{PLAIN}, command: -p 5433", {}, "command"),
        ("image: postgres, environment: {POSTGRES_HOST_AUTH_METHOD: trust}", {}, "password"),
        (PLAIN, {"migrations/1.sql": 'create extension if not exists "dblink";'}, "migrations/1.sql"),
        (PLAIN, {"migrations/1.sql": "create role anon nologin;"}, "migrations/1.sql"),
        (f"{PLAIN}, command: -c wal_level=logical", {}, "logical"),
        (f"image: 'postgres:19beta1', {PASSWORD}", {}, "prerelease"),
    ],
)
def test_other_databases_are_kept_with_the_reason(tmp_path: Path, db: str, files: dict[str, str], reason: str) -> None:
    app, services = convert(tmp_path, db, files)
    assert "postgres" not in services["db"]
    assert any(reason in note for note in app.comments), app.comments
    assert "db" in [point.subject for point in app.single_points]


@pytest.mark.parametrize(
    ("db", "deployed", "reason"),
    [
        (PLAIN, Workload(hosts=WORKERS, drained=frozenset("c")), "three available"),
        (PLAIN, Workload(hosts=WORKERS | {"c": replace(WORKERS["c"], architecture="arm64")}), "architecture"),
        (PLAIN, Workload(hosts=WORKERS, assignments={"c": {"web": OTHER}}), "memory"),
        (f"{PLAIN}, mem_limit: 128m", Workload(hosts=WORKERS), "256 MB"),
        (f"{PLAIN}, command: -c shared_buffers=8GB", Workload(hosts=WORKERS), "8320 MB"),
        (f"{PLAIN}, mem_limit: 400m", Workload(hosts=WORKERS), "memory"),
        (f"{PLAIN}, command: -c fsync=off", Workload(hosts=WORKERS), "fsync"),
    ],
)
def test_one_member_if_a_deploy_would_refuse_three(tmp_path: Path, db: str, deployed: Workload, reason: str) -> None:
    app, services = convert(tmp_path, db, workers=worker_capacity(HOSTS, {}, deployed))
    assert {"postgres", "replicas"} & services["db"].keys() == {"postgres"}
    assert reason in app.single_points[-1].cause


@pytest.mark.parametrize(("image", "remedy"), [("redis", "cache"), ("mysql", "standby"), ("files", "standby")])
def test_volume_is_named_with_its_remedy(tmp_path: Path, image: str, remedy: str) -> None:
    assert remedy in convert(tmp_path, f"image: {image}, volumes: ['data:/data']")[0].single_points[-1].remedy


def test_dns_is_named_unless_the_cluster_manages_the_domain(tmp_path: Path) -> None:
    cluster, _ = load_hosts_text(render_hosts_file("prod", HOSTS, ""), tmp_path / "hosts.yml", {}, tmp_path)
    assert [point.subject for point in cluster_points(cluster, ["example.org"])] == ["DNS"]
    managed = replace(cluster, dns=DnsSettings(provider=DnsProvider.HOOK, owner=""))
    assert not list(cluster_points(managed, ["example.org"]))


@pytest.mark.parametrize(("script", "is_converted"), [("createdb b", True), ("createuser b", False)])
def test_client_may_create_databases_but_not_users(tmp_path: Path, script: str, is_converted: bool) -> None:
    services = convert(tmp_path, PLAIN, {"a.sh": script}, web="image: shop, command: ./a.sh")[1]
    assert ("postgres" in services["db"]) == is_converted


@pytest.mark.parametrize("limit", ["", "mem_limit: 32m", "mem_limit: 256m"])
def test_hosts_of_512_mb_get_one_member(tmp_path: Path, limit: str) -> None:
    hosts = [replace(host, roles=("worker",)) for host in HOSTS]
    workers = worker_capacity(hosts, dict.fromkeys("abc", bare_facts(memory_kb=512 << 10)), Workload())
    assert "replicas" not in convert(tmp_path, f"{PLAIN}, {limit}", workers=workers)[1]["db"]
