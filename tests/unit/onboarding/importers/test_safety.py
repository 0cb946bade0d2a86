"""Development settings that an import must not carry into production."""

from __future__ import annotations

from typing import Any

import pytest
import yaml

from fabfile.onboarding.importers.convert import ImportResult, convert_files
from fabfile.onboarding.importers.model import ProjectFiles
from fabfile.onboarding.importers.safety import is_placeholder, is_signing_key

from .test_convert import fake_reader, messages


def convert(text: str, dockerfile: str = "") -> tuple[ImportResult, dict[str, Any]]:
    result = convert_files({"input.yml": text}, ProjectFiles(fake_reader({"Dockerfile": dockerfile.encode()})), {})
    return result, yaml.safe_load(result.text)["services"]


def test_placeholders_and_signing_keys() -> None:
    placeholders = ("", "changethis", "dev", "postgres", "django-insecure-8f2k", "fixme-a", "<key>", "your_key", "sk_xxxxxx")
    assert all(map(is_placeholder, placeholders))
    assert not any(map(is_placeholder, ("k3J9fh28Zq", "secret_" + "a1B2" * 10, "exchange-items-4")))
    assert all(map(is_signing_key, ("SECRET_KEY_BASE", "NEXTAUTH_SECRET", "JWT_SECRET", "DJANGO_SECRET_KEY")))
    assert not any(map(is_signing_key, ("STRIPE_SECRET_KEY", "CLIENT_SECRET", "SLACK_SIGNING_SECRET")))


@pytest.mark.parametrize(
    "service",
    [
        "image: redis/redis-stack, ports: ['6379:6379', '8001:8001']",
        "image: example/store, ports: ['6380:6379']",
        "image: adminer, ports: ['80:8080']",
        "image: dpage/pgadmin4, expose: [80], labels: ['traefik.http.routers.a.rule=Host(`db.example.org`)']",
    ],
)
def test_data_stores_and_consoles_are_not_public(service: str) -> None:
    result, services = convert(f"services: {{a: {{{service}}}}}")
    assert not {"publish", "domain"} & services["a"].keys()
    assert "public" in messages(result)


def test_equal_placeholders_become_separate_secrets() -> None:
    variables = "SITE_URL: fill-me-in, SECRET_KEY: fill-me-in, ADMIN_PASSWORD: fill-me-in, VPN_AUTHKEY: k3J9"
    result, services = convert(f"services: {{a: {{image: a, environment: {{{variables}}}}}}}")
    assert services["a"]["secrets"] == ["SECRET_KEY", "ADMIN_PASSWORD", "VPN_AUTHKEY"]
    assert services["a"]["env"] == {"SITE_URL": "fill-me-in"}
    assert ["random" in step for step in result.next_steps] == [True, False, False, False]
    assert "SITE_URL" in result.next_steps[-1]


def test_merged_optional_and_default_secrets_are_reported() -> None:
    variables = "A_PASSWORD=k3J9, B_PASSWORD=k3J9, REDIS_PASSWORD, 'SMTP_PASSWORD=${SMTP_PASSWORD}', 'C_PW=${C_PW:-u7Hq}'"
    text = messages(convert(f"services: {{a: {{image: a, environment: [{variables}]}}}}")[0])
    for expected in (
        "A_PASSWORD, B_PASSWORD",
        "REDIS_PASSWORD was optional",
        "SMTP_PASSWORD was optional",
        "default of C_PW",
    ):
        assert expected in text


@pytest.mark.parametrize(
    ("keys", "command", "start_period"),
    [
        ("build: .", ["python", "ready.py"], "390s"),
        ("build: ., healthcheck: {retries: 1}", ["python", "ready.py"], "330s"),
        ("build: {target: base}", ["sh", "-c", "probe $${PORT}"], "90s"),
        ("build: ., command: work", None, None),
        ("build: ., healthcheck: {disable: true}", None, None),
    ],
)
def test_image_check_is_used(keys: str, command: list[str] | None, start_period: str | None) -> None:
    dockerfile = (
        "FROM a AS base\nENV PORT=80\nHEALTHCHECK CMD probe ${PORT}\n"
        'FROM base\nHEALTHCHECK --start-period=300s \\\n  CMD ["python", "ready.py"]'
    )
    check = convert(f"services: {{a: {{{keys}}}}}", dockerfile)[1]["a"].get("check")
    check = check if isinstance(check, dict) else {}
    assert (check.get("exec"), check.get("start_period")) == (command, start_period)


@pytest.mark.parametrize(
    "text",
    [
        "services: {a: {image: a, volumes: ['./certs:/etc/certs']}, b: {image: b, volumes: ['./certs:/certs:ro']}}",
        "service: a\nimage: a\nservers: {web: [h], job: [h]}\nvolumes: ['./certs:/certs']",
    ],
)
def test_services_share_the_volume_of_a_project_directory(text: str) -> None:
    volumes = [service["volumes"][0] for service in convert(text)[1].values()]
    assert [v["source"] if isinstance(v, dict) else v.partition(":")[0] for v in volumes] == ["a-certs", "a-certs"]


def test_kamal_accessory_gets_a_volume_and_ssl_is_not_ignored() -> None:
    result, services = convert("service: a\nimage: a\nproxy: {ssl: true, host: a.org}\naccessories: {r: {image: redis}}")
    assert services["a-r"]["volumes"] == ["a-r:/data"]
    assert "proxy.ssl" not in result.ignored_keys
