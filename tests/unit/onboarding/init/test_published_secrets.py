"""`init` never stores a secret that Git has, and its services.yml needs no file that Git lacks."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from fabfile.config.services.parser import parse_services
from fabfile.config.yaml.file_reader import null_reader
from fabfile.onboarding.importers.files import import_files, open_project_files
from tests.unit.onboarding.init.test_application import describe

PASSWORD = "Vq7-Lm2k-Zr9w-Hd4t"
CERTIFICATE = "-----BEGIN CERTIFICATE-----\nMIIBszCCAVmgAwIBAgIUxxxxxxN0123456789\nAQ==\n-----END CERTIFICATE-----"


def compose(settings: str, others: str = "") -> dict[str, str]:
    return {"compose.yml": f"services: {{web: {{image: shop, ports: ['8000:8000'], {settings}}}, {others}}}"}


def git(directory: Path, *arguments: str) -> None:
    subprocess.run(["git", "-C", directory, "-c", "user.name=a", "-c", "user.email=a@b", *arguments], check=True)


def commit(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    git(directory, "init", "-q")
    git(directory, "add", "-f", *files)
    git(directory, "commit", "-qm", "Add files")


@pytest.mark.parametrize("password", [PASSWORD, "x7!kQ"])
@pytest.mark.parametrize(
    "files",
    [
        compose("environment: {ADMIN_PASSWORD: '%s'}"),
        compose("environment: ['SITE_ADMIN_PASSWORD=%s']"),
        compose("environment: {PASSWORD_ADMIN: '%s'}"),
        compose("environment: {BASIC_AUTH: 'admin:%s'}"),
        compose("environment: {STORE: 'Host=db.net;Password=%s;'}"),
        compose("environment: {API_TOKEN: '${TOKEN:-%s}'}"),
        compose("environment: {MAIL: 'smtp://me:%s@mail.net'}"),
        compose("command: ['serve', '--password', '%s']"),
        compose("env_file: .env") | {".env": "ADMIN_PASSWORD=%s"},
        compose("env_file: app.env") | {"app.env": "export ADMIN_PASSWORD = '%s'"},
        compose("environment: {ADMIN_PASSWORD: '${PW}'}") | {".env": "PW=%s"},
        {"compose.yml": compose("secrets: [admin]")["compose.yml"] + "\nsecrets: {admin: {file: pw}}", "pw": "%s\n"},
        {"config/deploy.yml": "service: shop\nimage: shop\nservers: [a]\nenv: {clear: {ADMIN_PASSWORD: '%s'}}"},
        {"Procfile": "web: python3 app.py --password '%s'"},
        {"Dockerfile": "FROM a\nENV ADMIN_PASSWORD=%s\nEXPOSE 8000"},
    ],
)
def test_password_in_git_is_left_unset(tmp_path: Path, files: dict[str, str], password: str) -> None:
    commit(tmp_path, {name: text.replace("%s", password) for name, text in files.items()})
    app, _ = describe(tmp_path, {})
    assert (app.secrets, len(app.missing_secrets)) == ({}, 1)
    assert password not in app.files["services.yml"]


@pytest.mark.parametrize("setting", ["ADMIN_PASSWORD: 'it''s-Lm2k-Zr9w'", "MAIL: 'smtp://me:Vq7%2dLm2k-Zr9w@mail.net'"])
def test_escaped_password_in_git_is_left_unset(tmp_path: Path, setting: str) -> None:
    commit(tmp_path, compose(f"environment: {{{setting}}}"))
    assert describe(tmp_path, {})[0].secrets == {}


def test_password_in_an_earlier_commit_is_left_unset(tmp_path: Path) -> None:
    commit(tmp_path, compose("env_file: .env") | {".env": f"ADMIN_PASSWORD={PASSWORD}\n"})
    git(tmp_path, "rm", "-q", "--cached", ".env")
    git(tmp_path, "commit", "-qm", "Remove .env")
    app, _ = describe(tmp_path, {".env": f"ADMIN_PASSWORD={PASSWORD}\nAPI_TOKEN=k2Jd-new\n"})
    assert (app.secrets, app.missing_secrets) == ({"API_TOKEN": "k2Jd-new"}, ["ADMIN_PASSWORD"])


def test_private_value_of_a_published_default_is_stored(tmp_path: Path) -> None:
    commit(tmp_path, compose(f"environment: {{ADMIN_PASSWORD: '${{PW:-{PASSWORD}}}'}}"))
    assert "published in compose.yml" in import_files(str(tmp_path / "compose.yml")).next_steps[0]
    assert describe(tmp_path, {".env": "PW=x7!kQ"})[0].secrets == {"PW": "x7!kQ"}


def test_database_password_in_git_is_replaced_for_its_clients(tmp_path: Path) -> None:
    database = f"db: {{image: postgres, environment: {{POSTGRES_PASSWORD: {PASSWORD}}}}}"
    commit(tmp_path, compose("environment: [DATABASE_URL]", database))
    app, services = describe(tmp_path, {".env": f"DATABASE_URL=postgres://postgres:{PASSWORD}@db/app"})
    assert (app.secrets, app.random_secrets, app.missing_secrets) == ({}, ["POSTGRES_PASSWORD"], [])
    assert services["web"]["env"]["DATABASE_URL"] == "postgres://postgres:${secret:POSTGRES_PASSWORD}@db/app"


@pytest.mark.parametrize("value", [CERTIFICATE, "hi 😀\nthere, for example"])
@pytest.mark.parametrize("place", ["compose.yml", ".env"])
def test_value_of_several_lines_reaches_the_application(tmp_path: Path, value: str, place: str) -> None:
    inline = compose(f"environment: {{TEXT: {json.dumps(value, ensure_ascii=False)}}}")
    commit(tmp_path, compose("env_file: .env") | {".env": f'TEXT="{value}"\n'} if place == ".env" else inline)
    app, _ = describe(tmp_path, {})
    web = parse_services(app.files["services.yml"], Path("services.yml"), open_project_files(tmp_path).read, {}).service(
        "web"
    )
    assert (web.env | {variable: app.secrets[name] for variable, name in web.secrets.items()})["TEXT"] == value


@pytest.mark.parametrize("is_tracked", [False, True])
def test_private_key_in_dotenv_goes_to_the_vault_unless_git_has_it(tmp_path: Path, is_tracked: bool) -> None:
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    dotenv = {".env": f'TITLE=shop\nGITHUB_APP_PEM="{key}"\n'}
    commit(tmp_path, compose("env_file: .env") | (dotenv if is_tracked else {}))
    app, services = describe(tmp_path, dotenv)
    assert app.secrets == ({} if is_tracked else {"GITHUB_APP_PEM": key})
    assert (services["web"]["secrets"], list(services["web"]["env"])) == (["GITHUB_APP_PEM"], ["TITLE"])


@pytest.mark.parametrize("is_tracked", [False, True])
def test_mounted_env_file_becomes_a_secret_file(tmp_path: Path, is_tracked: bool) -> None:
    dotenv = {".env": f"ADMIN_PASSWORD={PASSWORD}\nTITLE=shop\n"}
    commit(tmp_path, compose("volumes: ['./.env:/app/.env:ro']") | (dotenv if is_tracked else {}))
    app, services = describe(tmp_path, dotenv)
    assert (services["web"].get("files"), services["web"]["secret_files"]) == (None, {"/app/.env": "FILE_ENV"})
    assert app.secrets == ({} if is_tracked else {"FILE_ENV": dotenv[".env"]})


@pytest.mark.parametrize("name", [".env", "app.env"])
def test_fresh_clone_needs_no_ignored_file(tmp_path: Path, name: str) -> None:
    settings = f"env_file: [{name}], user: '${{UID:-0}}', environment: {{ZONE: '${{REGION}}-1', HOOK: '${{HOOK_ID}}'}}"
    commit(tmp_path, compose(settings) | {".gitignore": "*.env\n"})
    private = {"ADMIN_PASSWORD": PASSWORD, "KEY_FOR_MAPS": "abcdef", "LICENCE": "1b4e28ba-2fa1-11d2-883f-0016d3cca427"}
    files = {".env": "UID=7\nREGION=eu\nHOOK_ID=1b4e28ba-2fa1-11d2-883f\n"}
    files[name] = files.get(name, "") + "TITLE='$5 ${a}'\nON=true\n" + "".join(f"{k}={v}\n" for k, v in private.items())
    app, _ = describe(tmp_path, files)
    web = parse_services(app.files["services.yml"], Path("services.yml"), null_reader, {}).service("web")
    assert {"TITLE": "$5 ${a}", "ON": "true", "ZONE": "eu-1"}.items() <= web.env.items()
    assert (private | {"HOOK": "1b4e28ba-2fa1-11d2-883f"}).items() <= app.secrets.items()
    assert "user: 7" in app.files["services.yml"]
    assert "1b4e28ba" not in app.files["services.yml"]


def test_last_env_file_sets_the_password(tmp_path: Path) -> None:
    files = {"a.env": "API_TOKEN=k2Jd-one", "b.env": "API_TOKEN=k2Jd-two"}
    app, services = describe(tmp_path, compose("env_file: [a.env, b.env]") | files)
    assert (services["web"]["env_file"], app.secrets) == (["a.env", "b.env"], {"API_TOKEN": "k2Jd-two"})


@pytest.mark.parametrize("value", ["postgres://me:hunter2x@db.net/a", "Host=db.net;Password=hunter2x"])
@pytest.mark.parametrize("setting", ["command: [run, '${STORE}']", "healthcheck: {test: [CMD, ping, '${STORE}']}"])
def test_private_password_is_not_copied_to_arguments(tmp_path: Path, setting: str, value: str) -> None:
    app, _ = describe(tmp_path, compose(setting) | {".env": f"STORE={value}"})
    assert "hunter2x" not in app.files["services.yml"]
    assert any("STORE" in step and ".env" in step for step in app.steps)


@pytest.mark.parametrize(
    "value", ["wJalrXUtnF/K7MDENG/bPxRfiCYzz3sd/8fKd", "https://chat.net/hooks/1/abcDEFghiJKLmnoPQRstuVWXyz"]
)
def test_private_key_with_a_harmless_name_goes_to_the_vault(tmp_path: Path, value: str) -> None:
    app, _ = describe(tmp_path, compose("env_file: .env") | {".env": f"TARGET={value}\nDATA=/var/lib/shop/v2/Uploads/all"})
    assert app.secrets == {"TARGET": value}


def test_fresh_clone_deploys_the_tag_that_is_a_commit_hash(tmp_path: Path) -> None:
    tag = "3f786850e387550fdab836ed7e6dc881de23001b"
    files = {"compose.yml": "services: {web: {image: 'shop:${TAG:-latest}'}}", ".env": f"TAG={tag}"}
    assert describe(tmp_path, files)[1]["web"]["image"] == f"shop:{tag}"


def test_password_that_no_secret_variable_can_hold_is_a_step(tmp_path: Path) -> None:
    app, _ = describe(tmp_path, compose("env_file: .env") | {".env": f"spring.datasource.password={PASSWORD}"})
    assert PASSWORD not in app.files["services.yml"]
    assert any("spring.datasource.password" in step for step in app.steps)
