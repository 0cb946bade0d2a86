"""Tests for `secrets` and `secret_files` in services.yml, which are checked against the vault before connecting."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.secrets import Secrets, ServiceSecret, ServiceSecrets
from fabfile.config.model.service import Services
from fabfile.config.services import parser
from fabfile.config.services.keys.secrets import check_service_secrets, services_by_secret
from nexus_agents.protocol.codec import to_data
from tests.support.samples.cluster import SECRETS


def parse_web(**settings: Any) -> Services:
    return parser.parse_services(
        json.dumps({"services": {"web": {"command": ["run"], **settings}}}), Path("/ops/services.yml")
    )


def make_secrets(**values: str) -> Secrets:
    entries = {name: ServiceSecret(value, 1, n) for n, (name, value) in enumerate(values.items(), 1)}
    return replace(SECRETS, services=ServiceSecrets("ab" * 32, len(entries) or 1, entries))


def test_secrets_list_is_shorthand_for_same_name_mapping() -> None:
    """A service without secrets omits these keys, so it keeps the revision it had before they existed."""
    web = parse_web(secrets=["A", "B"]).service("web")
    assert web.secrets == {"A": "A", "B": "B"} == parse_web(secrets={"A": "A", "B": "B"}).service("web").secrets
    assert web.spec().secrets == {"A": "A", "B": "B"}
    plain = parse_web().service("web")
    assert parse_web(secrets=[], secret_files=[], files=[]).service("web") == plain
    assert {"secrets", "secret_files", "secrets_digest", "files"}.isdisjoint(to_data(plain.spec()))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"secrets": "A"}, "services.web.secrets: A is not a list of secrets"),
        ({"secrets": ["A B"]}, 'services.web.secrets[0]: "A B" is not a valid variable name'),
        ({"secrets": ["A", "A"]}, "services.web.secrets[1]: A is listed twice"),
        ({"secrets": {"A-B": "X"}}, "services.web.secrets.A-B: the name is not a valid variable name"),
        ({"secrets": {"A": "../x"}}, "services.web.secrets.A: ../x is not a valid variable name"),
        ({"secrets": {"A": 1}}, "services.web.secrets.A: "),
        ({"secret_files": ["A/B"]}, "services.web.secret_files[0]: A/B is not a valid variable name"),
        ({"secret_files": "A"}, "services.web.secret_files: A is not a list of secrets"),
        ({"secrets": ["A"], "env": {"A": "x"}}, "services.web.env.A: is also listed under secrets"),
    ],
)
def test_invalid_secret_reference_is_refused(settings: dict[str, Any], expected: str) -> None:
    with pytest.raises(InputError) as caught:
        parse_web(**settings)
    assert any(expected in error for error in caught.value.problems), caught.value.problems


def test_all_missing_secrets_are_reported_with_hint() -> None:
    services = parse_web(secrets={"PGPASSWORD": "DB"}, secret_files=["KEY"])
    for secrets in (None, SECRETS, make_secrets()):
        with pytest.raises(InputError) as caught:
            check_service_secrets(services, secrets)
        assert caught.value.problems == (
            "services.yml:1: services.web.secrets: the secret DB is not set",
            "services.yml:1: services.web.secret_files: the secret KEY is not set",
        )
        assert caught.value.hint == "inv secrets.set DB; inv secrets.set KEY"
    check_service_secrets(services, make_secrets(DB="x", KEY="a\nb"))
    check_service_secrets(parse_web(), None)


@pytest.mark.parametrize("settings", [{}, {"image": "x"}])
@pytest.mark.parametrize("value", ["a\nb", "a\r\nb\r\n"])
def test_multiline_secret_can_be_a_variable(settings: dict[str, Any], value: str) -> None:
    services = parse_web(secrets={"SSL_CERT": "KEY"}, env={"BOTH": "${secret:KEY}\nmore"}, **settings)
    assert check_service_secrets(services, make_secrets(KEY=value)) is None


@pytest.mark.parametrize("variable", ["LD_PRELOAD", "DOCKER_HOST", "HOME", "https_proxy", "GODEBUG"])
def test_multiline_variable_cannot_configure_the_docker_client(variable: str) -> None:
    """The client runs as root, and only multi-line values pass through its environment."""
    for settings in ({"secrets": {variable: "KEY"}}, {"env": {variable: "${secret:KEY}"}}, {"env": {variable: "a\nb"}}):
        check_service_secrets(parse_web(**settings), make_secrets(KEY="HUSH\nHUSH"))
        with pytest.raises(InputError, match=f"variable named {variable}") as caught:
            check_service_secrets(parse_web(image="x", **settings), make_secrets(KEY="HUSH\nHUSH"))
        assert "HUSH" not in caught.value.message


@pytest.mark.parametrize(("value", "expected"), [("HUSH\n\n", "empty line"), ("HUSH\x1b", "/run/secrets/KEY")])
def test_secret_that_is_only_usable_as_a_file_is_refused_as_variable(value: str, expected: str) -> None:
    with pytest.raises(InputError, match=expected) as caught:
        check_service_secrets(parse_web(secrets=["KEY"]), make_secrets(KEY=value))
    assert "HUSH" not in caught.value.message
    check_service_secrets(parse_web(secret_files=["KEY"]), make_secrets(KEY=value))


def test_private_key_must_be_a_secret() -> None:
    with pytest.raises(InputError, match="contains a private key") as caught:
        parse_web(env={"KEY": f"-----BEGIN PRIVATE KEY-----\n{'HUSH' * 16}\n"})
    assert "HUSH" not in caught.value.message


def test_services_by_secret_includes_unset_secrets() -> None:
    services = parse_web(secrets={"X": "DB"}, secret_files=["KEY"])
    assert services_by_secret(services) == {"DB": ("web",), "KEY": ("web",)}
