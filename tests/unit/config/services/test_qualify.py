"""Tests for the `app` and `cluster` keys, and for the qualified names of an application."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Application, Services, desired_routes
from fabfile.config.services.parser import parse_application, parse_services
from fabfile.config.services.warnings import find_backup_warnings, find_service_warnings
from fabfile.session.workspace.editing import undo_edit
from fabfile.session.workspace.services_file import set_replicas

SOURCE = Path("services.yml")
SERVICES = """\
networks: {back: , bus: {shared: true}}
services:
  web:
    build: .
    port: 80
    domain: shop.example.org
    forward_auth: {service: auth, uri: /check}
    routes: [{domain: api.example.org, forward_auth: {service: auth, uri: /check}}]
    networks: [default, back, bus]
    depends_on: [db]
    release: [migrate]
    env: {AUTH: "localhost:9091"}
  jobs: {build: ., volumes: [files:/files, /srv/media:/media:ro]}
  mail: {image: "web:latest", local: true}
  auth: {image: web, port: 9091, aliases: [login]}
  db:
    image: postgres:17
    networks: [back]
    volumes: [{source: data, target: /data, writers: [db, jobs], backup: false}]
"""


def parse(text: str) -> Services:
    return parse_services(text, SOURCE)


def test_every_reference_to_a_service_volume_or_network_is_qualified() -> None:
    services = parse("app: shop\n" + SERVICES)
    web, jobs, _, auth, db = services
    assert {services.app, *(service.spec().app for service in services)} == {"shop"}
    assert (web.name, web.short_name, web.depends_on) == ("shop_web", "web", ("shop_db",))
    assert web.networks == ("shared.bus", "shop_back", "shop_default")
    assert (jobs.awaited_releases, jobs.networks) == (("shop_web",), ("shop_default",))
    assert [volume.source for volume in jobs.volumes] == ["shop_files", "/srv/media"]
    assert (db.volume_backups, db.volume_writers) == ({"shop_data": None}, {"/data": ("shop_db", "shop_jobs")})
    routes = desired_routes(services).routes
    assert {(r.service, r.forward_auth and r.forward_auth.service) for r in routes} == {("shop_web", "shop_auth")}
    assert auth.aliases == ("login",)
    assert [service.image for service in services] == ["shop_web", "shop_jobs", "shop_web:latest", "web", "postgres:17"]


def test_default_application_keeps_plain_names_and_joins_the_same_shared_network() -> None:
    web = parse(SERVICES).service("web")
    assert (web.app, web.image, web.networks) == ("default", "web", ("back", "default", "shared.bus"))


def test_warnings_use_the_lines_and_names_of_the_file() -> None:
    cluster = Cluster("c", (), Path("hosts.yml"), Path(), "dc1")
    named, plain = parse("app: shop\n" + SERVICES), parse("\n" + SERVICES)
    assert find_service_warnings(named, cluster) == find_service_warnings(plain, cluster) != ()
    assert find_backup_warnings(named, cluster, {}) == find_backup_warnings(plain, cluster, {}) != ()


@pytest.mark.parametrize(
    ("header", "error"),
    [
        ("app: my_shop", "1: app: my_shop is not a valid application name"),
        ("app: default", "1: app: default is a reserved name"),
        ("app: default-staging", "is a reserved name"),
        ("cluster: [ops@a]", "1: cluster: requires app"),
        ("app: shop\ncluster: []", "2: cluster: must list"),
        ("app: shop\ncluster: [ops@a, -oProxyCommand=x]", r"2: cluster\[1\]: .* is not \[user@\]host"),
        ("app: shop\napp: blog", "2: app: duplicate key"),
        ("ap: shop", "1: ap: unknown key; did you mean app"),
    ],
)
def test_invalid_application_keys_are_refused_by_both_parsers(header: str, error: str) -> None:
    for parser in (parse_services, parse_application):
        with pytest.raises(InputError, match=error):
            parser(f"{header}\nservices: {{}}\n", SOURCE)


def test_application_is_readable_despite_errors_in_the_services() -> None:
    text = "app: shop\ncluster: ['ops@[2001:db8::1]:2222']\nservices: {web: {port: x, port: '${UNSET}'}}\n"
    assert parse_application(text, SOURCE) == Application("shop", ("ops@[2001:db8::1]:2222",))


def test_qualified_name_that_is_too_long_is_refused() -> None:
    with pytest.raises(InputError, match=r"yml:3: services.db.volumes\[0\]: the full name shop_v+ is longer than 63"):
        parse(f"app: shop\nservices:\n  db: {{image: x, volumes: ['{'v' * 60}:/data']}}\n")


def test_edits_take_the_short_name(tmp_path: Path) -> None:
    path = tmp_path / "services.yml"
    path.write_text("app: shop\n" + SERVICES)
    edit = set_replicas(path, "web", 3)
    web = parse(path.read_text()).service("shop_web")
    assert web.replicas.max == 3
    assert undo_edit(edit)
