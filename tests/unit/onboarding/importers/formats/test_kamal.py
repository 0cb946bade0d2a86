"""Import of Kamal's deploy.yml: roles, accessories and destinations."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.service import Service
from fabfile.config.services import parser
from fabfile.onboarding.importers.convert import ImportResult, convert_files
from fabfile.onboarding.importers.model import ProjectFiles

BASE: dict[str, Any] = {
    "service": "shop",
    "image": "example/shop",
    "servers": ["192.0.2.1"],
    "proxy": {"host": "a.example.org"},
}


def import_kamal(config: dict[str, Any], **other_files: str) -> ImportResult:
    """Import a deploy.yml. `other_files` maps file names, with `_` in place of a dot, to their contents."""
    files = {name.replace("_", "."): text.encode() for name, text in other_files.items()}
    return convert_files({"deploy.yml": _to_yaml({**BASE, **config})}, ProjectFiles(_reader(files)), {})


def _to_yaml(config: dict[str, Any]) -> str:
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in config.items())


def _reader(files: dict[str, bytes]) -> Any:
    def read(name: str) -> bytes:
        if name not in files:
            raise FileNotFoundError(name)
        return files[name]

    return read


def service(result: ImportResult, name: str = "shop") -> Service:
    return parser.parse_services(result.text, Path("services.yml")).service(name)


def messages(result: ImportResult) -> str:
    return "\n".join(f"{note.service} {note.key}: {note.text}" for note in result.notes)


def test_destination_inherits_from_deploy_yml() -> None:
    """It does so even if it sets `service` and `image` itself."""
    base = _to_yaml({**BASE, "volumes": ["data:/data"], "env": {"clear": {"A": "1", "B": "1"}}})
    config = _to_yaml({"service": "shop-staging", "image": "example/shop", "env": {"clear": {"B": "2"}}})
    result = convert_files({"deploy.staging.yml": config}, ProjectFiles(_reader({"config/deploy.yml": base.encode()})), {})
    staging = service(result, "shop-staging")
    assert (staging.env, [volume.source for volume in staging.volumes]) == ({"A": "1", "B": "2"}, ["data"])


def test_role_proxy_is_merged_with_top_level_proxy() -> None:
    web = service(import_kamal({"servers": {"web": {"hosts": ["192.0.2.1"], "proxy": {"app_port": 3000}}}}))
    assert (web.port, web.domain) == (3000, "a.example.org")


def test_only_primary_role_gets_proxy_by_default() -> None:
    roles = {"site": ["192.0.2.1"], "job": {"cmd": "bin/jobs"}, "api": {"proxy": {"host": "b.example.org"}}}
    result = import_kamal({"servers": roles, "primary_role": "site"})
    domains = {name: service(result, name).domain for name in ("shop", "shop-job", "shop-api")}
    assert domains == {"shop": "a.example.org", "shop-job": None, "shop-api": "b.example.org"}


def test_timeouts_follow_kamal_settings_and_defaults() -> None:
    web = service(import_kamal({}))
    assert (web.route.timeout, web.stop_timeout, web.check.timeout) == (30, 30, 1)
    proxy = {"host": "a.example.org", "response_timeout": 90, "healthcheck": {"timeout": 7}}
    web = service(import_kamal({"proxy": proxy, "drain_timeout": 60, "deploy_timeout": 120}))
    assert (web.route.timeout, web.stop_timeout, web.check.timeout, web.check.start_period) == (90, 60, 7, 120)


def test_canonical_host_becomes_primary_domain_with_redirect() -> None:
    result = import_kamal({"proxy": {"hosts": ["www.example.org", "example.org"], "canonical_host": "example.org"}})
    assert service(result).domain == "example.org"
    assert "redirect: true" in result.text


def test_proxy_without_host_becomes_catch_all_domain() -> None:
    """Only one service can be the catch-all, so a second one needs a domain."""
    roles = {"web": ["192.0.2.1"], "api": {"proxy": {"app_port": 3000}}}
    result = import_kamal({"proxy": {"app_port": 80, "response_timeout": 5}, "servers": roles})
    services = parser.parse_services(result.text, Path("services.yml"), variables={"SHOP_API_DOMAIN": "b.test"})
    assert [(each.domain, each.route.timeout) for each in services] == [("*", 5), ("b.test", 5)]
    assert "over plain HTTP; set a domain to get HTTPS" in messages(result)


def test_clear_variable_of_role_overrides_secret() -> None:
    roles = {"web": ["192.0.2.1"], "log": {"env": {"clear": {"CACHE": "redis://127.0.0.1"}}}}
    result = import_kamal({"servers": roles, "env": {"secret": ["CACHE"]}})
    assert service(result).secrets == {"CACHE": "CACHE"}
    assert (service(result, "shop-log").secrets, service(result, "shop-log").env) == ({}, {"CACHE": "redis://127.0.0.1"})


@pytest.mark.parametrize(
    ("builder", "build"),
    [
        ({"context": "web/", "dockerfile": "web/Dockerfile"}, "web/"),
        ({"context": "web"}, "{context: web, dockerfile: ../Dockerfile}"),
        ({"dockerfile": "docker/Dockerfile"}, "{dockerfile: docker/Dockerfile}"),
        ({"secrets": ["NPM_TOKEN"]}, "{secrets: {NPM_TOKEN: NPM_TOKEN}}"),
    ],
)
def test_dockerfile_path_is_made_relative_to_context(builder: dict[str, object], build: str) -> None:
    """In Kamal it is relative to the project."""
    assert f"build: {build}\n" in import_kamal({"builder": builder}).text


def test_port_defaults_to_dockerfile_expose_without_proxy() -> None:
    """Kamal 1 and Kamal 2 have different default ports."""
    no_proxy = {"proxy": None}
    assert service(import_kamal(no_proxy)).target_port == 80
    text = _to_yaml({key: value for key, value in BASE.items() if key != "proxy"})
    result = convert_files({"deploy.yml": text}, ProjectFiles(_reader({"Dockerfile": b"FROM ruby\nEXPOSE 3000\n"})), {})
    assert service(result).port == 3000


def test_host_network_role_takes_port_from_environment() -> None:
    roles = {"web": {"hosts": ["192.0.2.1"], "proxy": False, "options": {"network": "host"}}}
    assert service(import_kamal({"servers": roles, "env": {"clear": {"PORT": "3001"}}})).port == 3001


def test_accessory_keeps_service_name_and_host_directory() -> None:
    db = {"image": "postgres:16", "service": "pg", "host": "192.0.2.1", "directories": ["/srv/pg:/var/lib/postgresql/data"]}
    [volume] = service(import_kamal({"accessories": {"db": db}}), "pg").volumes
    assert volume.source == "/srv/pg"


def test_roles_and_accessories_keep_their_ports_and_networks() -> None:
    pdf = {"image": "example/pdf", "host": "192.0.2.1"}
    options = {"network": "private", "network-alias": "print", "hostname": "p1"}
    accessories = {"a": pdf | {"network": "private", "port": "127.0.0.1:81:80"}, "b": pdf | {"options": options}}
    result = import_kamal({"accessories": accessories})
    web, a, b = service(result), service(result, "shop-a"), service(result, "shop-b")
    assert [s.networks for s in (web, a, b)] == [("default",), ("private",), ("default", "private")]
    assert (web.port, [(p.address, p.host, p.container) for p in a.ports]) == (80, [("127.0.0.1", 81, 80)])
    assert (b.aliases, b.hostname) == (("print",), "p1")


def test_accessory_gets_one_replica_per_host_of_its_roles() -> None:
    config = {"servers": {"web": ["192.0.2.1", "192.0.2.2"]}, "accessories": {"logs": {"image": "x", "roles": ["web"]}}}
    assert service(import_kamal(config), "shop-logs").replicas.max == 2


def test_database_host_address_is_replaced_by_service_name() -> None:
    """The database may be placed on another host. References to a public port are unchanged and get a note."""
    accessories = {
        "db": {"image": "postgres:16", "host": "192.0.2.1", "port": "5433:5432"},
        "board": {"image": "example/board", "host": "192.0.2.1", "port": "3001:3000"},
    }
    clear = {
        "DB_HOST": "192.0.2.1",
        "SOURCE": "pg://192.0.2.1:5433/x",
        "BOARD": "http://192.0.2.1:3001",
        "ME": "192.0.2.1.example",
    }
    result = import_kamal({"accessories": accessories, "env": {"clear": clear}})
    assert service(result).env == {**clear, "DB_HOST": "shop-db", "SOURCE": "pg://shop-db:5432/x"}
    assert "BOARD refers to the host 192.0.2.1" in messages(result)
    assert "ME " not in messages(result)
