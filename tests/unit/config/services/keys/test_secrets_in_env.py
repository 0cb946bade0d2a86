"""Tests for `${secret:NAME}` in `env` values. Consul stores the template and the name, never the value."""

from __future__ import annotations

import json
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import desired_routes, desired_services
from fabfile.config.services.keys.secrets import check_service_secrets, services_by_secret
from fabfile.deploy.delivery.file_contents import with_secret_digests
from nexus_agents.protocol.codec import decode, encode, to_data
from nexus_agents.protocol.spec import ServiceSpec

from .test_secrets import make_secrets, parse_web

URL = "postgres://app:${secret:DB}@db:5432/app"


def test_value_is_split_into_text_and_secret_names() -> None:
    """Other values stay in `env`, and a service without references omits `secret_env` from its spec."""
    web = parse_web(env={"URL": URL, "BOTH": "${secret:A}${secret:B:url}", "PLAIN": "1"}).service("web")
    assert web.env == {"PLAIN": "1"}
    assert web.secret_env == {"URL": ("postgres://app:", "DB", "@db:5432/app"), "BOTH": ("", "A", "", "B:url", "")}
    assert decode(ServiceSpec, encode(web.spec())) == web.spec()  # otherwise a plan would report a spurious change
    assert "secret_env" not in to_data(parse_web(env={"PLAIN": "1"}).service("web").spec())
    assert parse_web(env=[f"URL={URL}"]).service("web").secret_env == {"URL": web.secret_env["URL"]}


@pytest.mark.parametrize("text", ["$${secret:DB}", "postgres://app:$${secret:DB}@db", "$$${secret:-x}"])
def test_double_dollar_escapes_secret_reference(text: str) -> None:
    """A variable named `secret` is still an ordinary variable."""
    web = parse_web(env={"URL": text}).service("web")
    assert (web.secret_env, web.env["URL"]) == ({}, text.replace("$$", "$").replace("${secret:-x}", "x"))


def test_secret_reference_can_be_combined_with_variables() -> None:
    web = parse_web(env={"A": "${X:-postgres://${secret:DB}@db}", "B": "${Y:-z}-${secret:DB}"}).service("web")
    assert web.secret_env == {"A": ("postgres://", "DB", "@db"), "B": ("z-", "DB", "")}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"env": {"A": "${secret:}"}}, 'services.web.env.A: "${secret:}" is not of the form ${secret:NAME}'),
        ({"env": {"A": "${secret:a-b}"}}, 'services.web.env.A: "${secret:a-b}" is not of the form'),
        ({"env": {"A": "${secret:A:base64}"}}, "is not of the form ${secret:NAME} or ${secret:NAME:url}"),
        ({"env": {"A": "${secret:${B}}"}}, "services.web.env.A: "),
        ({"command": ["run", "${secret:A}"]}, "services.web.command[1]: ${secret:…} is only allowed in env values"),
        ({"command": "run ${secret:A}"}, "services.web.command: ${secret:…} is only allowed"),
        ({"user": "${secret:A}"}, "services.web.user: ${secret:…} is only allowed"),
        ({"env": {"A": "${secret:A}"}, "secrets": ["A"]}, "services.web.env.A: is also listed under secrets"),
    ],
)
def test_malformed_or_misplaced_secret_reference_is_refused(settings: dict[str, Any], expected: str) -> None:
    with pytest.raises(InputError) as caught:
        parse_web(**settings)
    assert any(expected in error for error in caught.value.problems), caught.value.problems


def test_missing_secret_error_names_variable() -> None:
    services = parse_web(env={"URL": URL})
    with pytest.raises(InputError) as caught:
        check_service_secrets(services, make_secrets())
    assert caught.value.problems == ("services.yml:1: services.web.env.URL: the secret DB is not set",)
    assert caught.value.hint == "inv secrets.set DB"
    assert services_by_secret(services) == {"DB": ("web",)}
    check_service_secrets(services, make_secrets(DB="hunter2"))


@pytest.mark.parametrize("value", ["a@b", "a/b", "a?b", "50%", "a#b", "a b", "[x"])
def test_secret_that_breaks_url_requires_url_encoding(value: str) -> None:
    """The same value is allowed outside the credentials of a URL."""
    with pytest.raises(InputError, match=r"DB has characters that break a URL; use \$\{secret:DB:url\}") as caught:
        check_service_secrets(parse_web(env={"URL": URL}), make_secrets(DB=value))
    assert value not in caught.value.message
    check_service_secrets(parse_web(env={"URL": URL.replace("DB", "DB:url")}), make_secrets(DB=value))
    for template in ("password=${secret:DB}", "postgres://db/app?password=${secret:DB}", "https://${secret:DB}/x@y"):
        check_service_secrets(parse_web(env={"URL": template}), make_secrets(DB=value))


def test_unprintable_or_oversized_secret_is_refused() -> None:
    """The size limit applies to the whole value after substitution."""
    with pytest.raises(InputError, match=r"URL: the secret DB is too long.* read /run/secrets/DB") as caught:
        check_service_secrets(parse_web(env={"URL": URL}), make_secrets(DB="HUSH\x1bHUSH"))
    assert "HUSH" not in caught.value.message
    long_value = "x" * (20 << 10)
    check_service_secrets(parse_web(env={"A": "${secret:DB}"}), make_secrets(DB=long_value))
    with pytest.raises(InputError, match="too long for a variable"):
        check_service_secrets(parse_web(env={"A": "${secret:DB}${secret:DB}"}), make_secrets(DB=long_value))


def test_published_services_contain_no_secret_value() -> None:
    services = with_secret_digests(parse_web(env={"URL": URL}), make_secrets(DB="hunter2"))
    published = desired_services(services)
    assert published.services["web"].secrets_digest
    assert "hunter2" not in json.dumps(to_data((published, desired_routes(services))))
