"""Tests that a name that looks private causes a warning, and that no import serves one to everyone."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.config.services.warnings import find_service_warnings
from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.model import ProjectFiles
from tests.support.samples.cluster import CLUSTER

NAMES = ("console.localhost", "A.LOCAL", "a.internal", "a.lan", "a.home.arpa", "a.test", "a.10-0-0-1.nip.io")
_COMPOSE = "services: {web: {image: a, expose: [80], %s}}"
INPUTS = {
    "traefik": _COMPOSE % "labels: ['traefik.http.routers.a.rule=Host(`NAME`)']",
    "caddy": _COMPOSE % "labels: {caddy: 'NAME', caddy.reverse_proxy: '{{upstreams 80}}'}",
    "uncloud": _COMPOSE % "x-ports: ['NAME:80/https']",
    "kamal": "service: web\nimage: a\nservers: [192.0.2.1]\nproxy: {host: 'NAME'}",
}


def read_nothing(name: str) -> bytes:
    raise FileNotFoundError(name)


def open_domains(kind: str, name: str) -> list[str]:
    files = {"deploy.yml" if kind == "kamal" else "compose.yml": INPUTS[kind].replace("NAME", name)}
    services = parse_services(convert_files(files, ProjectFiles(read_nothing), {}).text, Path("services.yml"))
    return [name for service in services for route in service.all_routes if not route.allow_from for name in route.domains]


@pytest.mark.parametrize("kind", INPUTS)
def test_import_creates_no_open_route_for_a_private_name(kind: str) -> None:
    assert open_domains(kind, "local.example.org") == ["local.example.org"]
    for name in (*NAMES, "localhost", "nas", "192.168.1.2", "${HOST:-a.localhost}"):
        assert open_domains(kind, name) == [], name


@pytest.mark.parametrize("name", ["a.lan", "localhost"])
def test_import_preserves_the_public_names_of_a_route(name: str) -> None:
    assert open_domains("caddy", f"{name}, example.org") == ["example.org"]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("keys", ["domain: [example.org, %s], %s", "routes: [{domain: %s, %s}]"])
def test_unrestricted_private_name_causes_a_warning(name: str, keys: str) -> None:
    for restriction, expected in (("", 1), ("allow_from: [10.0.0.0/8]", 0)):
        services = parse_services(f"services: {{web: {{image: a, port: 80, {keys % (name, restriction)}}}}}", Path("s.yml"))
        assert sum(name.lower() in line for line in find_service_warnings(services, CLUSTER)) == expected
