"""What `init` makes of Compose projects that were written for development."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.common.errors import InputError
from fabfile.onboarding.init.application import describe_application
from fabfile.onboarding.init.model import Application

WEB = "image: shop, ports: ['8000:8000']"
DOCKERFILE = "FROM a\nWORKDIR /app\nCOPY . .\nEXPOSE 8000\n"


def describe(directory: Path, services: str, files: dict[str, str] | None = None) -> tuple[Application, dict[str, Any]]:
    for name, text in {"compose.yml": f"services: {{{services}}}", **(files or {})}.items():
        (directory / name).write_text(text)
    app = describe_application(directory, {}, domain="shop.example.org")
    return app, yaml.safe_load(app.files["services.yml"])["services"]


def test_environment_file_for_development_is_overridden(tmp_path: Path) -> None:
    dotenv = "SECRET_KEY=changeme\nJWT_SECRET=\nADMIN_PASSWORD=changeme\nDEBUG=True\nNODE_ENV=development\n"
    app, services = describe(tmp_path, f"web: {{{WEB}, env_file: .env}}", {".env": dotenv})
    assert (app.secrets, app.random_secrets, app.missing_secrets) == ({}, ["SECRET_KEY", "JWT_SECRET"], ["ADMIN_PASSWORD"])
    assert services["web"]["env"] == {"DEBUG": "False", "NODE_ENV": "production"}


@pytest.mark.parametrize("password", ["postgres", "${POSTGRES_PASSWORD:-postgres}"])
@pytest.mark.parametrize(
    ("client", "expected"),
    [
        ("postgres://postgres:postgres@db/app", "postgres://postgres:%s@db/app"),
        ("${DATABASE_URL}", "postgres://postgres:%s@db/app"),
        ("Host=db;User=postgres;Password=postgres;", "Host=db;User=postgres;Password=%s;"),
        ("postgres:postgres@tcp(db)/app", "postgres:%s@tcp(db)/app"),
    ],
)
def test_clients_get_the_generated_database_password(tmp_path: Path, password: str, client: str, expected: str) -> None:
    app, services = describe(
        tmp_path,
        f"web: {{{WEB}, environment: {{STORE: '{client}', SECRET_KEY: postgres}}}}, "
        f"db: {{image: postgres, environment: {{POSTGRES_PASSWORD: '{password}'}}}}",
        {".env": "DATABASE_URL=postgres://postgres:postgres@db/app"},
    )
    assert services["web"]["env"]["STORE"] == expected % "${secret:POSTGRES_PASSWORD}"
    assert (app.secrets, app.missing_secrets, app.steps) == ({}, [], [])
    assert sorted(app.random_secrets) == ["POSTGRES_PASSWORD", "SECRET_KEY"]


def test_only_the_password_changes_if_it_equals_a_name(tmp_path: Path) -> None:
    variables = "POSTGRES_USER: shop_user, POSTGRES_PASSWORD: shop_user"
    web = f"web: {{{WEB}, environment: {{{variables}, ADMIN_PASSWORD: shop, API_PASSWORD: /run/secrets/api}}}}"
    app, services = describe(tmp_path, f"{web}, db: {{image: postgres, environment: {{{variables}}}}}")
    assert services["web"]["env"] == {"POSTGRES_USER": "shop_user", "API_PASSWORD": "/run/secrets/api"}
    assert (app.random_secrets, app.missing_secrets) == (["POSTGRES_PASSWORD"], ["ADMIN_PASSWORD"])


def test_database_password_that_no_client_receives_is_a_step(tmp_path: Path) -> None:
    app, _ = describe(tmp_path, f"web: {{{WEB}}}, db: {{image: postgres, environment: [POSTGRES_PASSWORD=dev]}}")
    assert ["POSTGRES_PASSWORD" in step for step in app.steps] == [True]


def test_environment_file_must_exist_but_can_be_empty(tmp_path: Path) -> None:
    web = f"web: {{{WEB}, env_file: [app.env, {{path: local.env, required: false}}]}}"
    with pytest.raises(InputError) as error:
        describe(tmp_path, web, {"app.env.example": "API_TOKEN="})
    assert ["app.env.example" in problem for problem in error.value.problems] == [True]
    assert describe(tmp_path, web, {"app.env": ""})[1]["web"]["env_file"] == ["app.env"]


@pytest.mark.parametrize(
    ("production", "args"),
    [("{command: serve}", ["serve"]), ("{image: other}", ["develop"]), (f"{{{WEB}}}", None)],
)
def test_production_file_is_read(tmp_path: Path, production: str, args: list[str] | None) -> None:
    files = {"compose.prod.yml": f"services: {{web: {production}}}", "compose.test.yml": "services: {web: {user: test}}"}
    app, services = describe(tmp_path, f"web: {{{WEB}, command: develop}}", files)
    assert (services["web"].get("args"), app.domains) == (args, ["shop.example.org"])
    assert not {"user", "publish"} & services["web"].keys()
    assert any("compose.test.yml" in note for note in app.notes)


def test_domain_replaces_its_variable(tmp_path: Path) -> None:
    labels = "['traefik.http.routers.a.rule=Host(`${DOMAIN:?}`)']"
    app, services = describe(tmp_path, f"web: {{{WEB}, labels: {labels}, environment: ['URL=https://${{DOMAIN}}']}}")
    assert (services["web"]["env"], app.steps) == ({"URL": "https://shop.example.org"}, [])


@pytest.mark.parametrize(
    "web",
    [
        "image: links, healthcheck: {test: 'wget -qO- http://localhost:9090/health'}",
        "build: .",
        "image: links",
    ],
)
def test_application_on_an_unusual_port_gets_the_domain(tmp_path: Path, web: str) -> None:
    others = "db: {image: redis}" + ("" if web == "image: links" else ", git: {image: gitea, ports: ['2222:22']}")
    dockerfile = {"Dockerfile": "FROM a\nHEALTHCHECK CMD curl 127.0.0.1:9090"} if "build" in web else {}
    app, services = describe(tmp_path, f"links: {{{web}, ports: ['9090:9090']}}, {others}", dockerfile)
    assert (app.domains, services["links"]["port"], services["links"].get("publish")) == (["shop.example.org"], 9090, None)
