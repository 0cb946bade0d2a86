"""Tests for the suggestions that services.yml errors give for other tools' keys and file formats."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.services import parser, suggestions
from fabfile.config.services.keys.table import SERVICE_KEYS

KNOWN_KEYS = [key.name for key in SERVICE_KEYS]


def input_error(text: str) -> InputError:
    with pytest.raises(InputError) as caught:
        parser.parse_services(text, Path("services.yml"))
    return caught.value


def web_errors(settings: str) -> list[str]:
    """Return the errors for a service `web` that has an image and these settings."""
    errors = input_error(f"services: {{web: {{image: x, {settings}}}}}").problems
    return [error.removeprefix("services.yml:1: services.web.") for error in errors]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("environment: {A: b}", "environment: unknown key; use env"),
        ("enviroment: {A: b}", "enviroment: unknown key; use env"),
        ("healthcheck: {test: x}", "healthcheck: unknown key; use check"),
        ("deploy: {resources: {}}", "deploy: unknown key; use replicas, memory and cpu"),
        ("network_mode: host", "network_mode: unknown key; use network: host"),
        ("group: www", "group: unknown key; use user: USER:GROUP"),
        ("security_opt: [a]", "security_opt: unsupported key"),
        ("mem_reservation: 1g", "mem_reservation: unsupported key"),
        ("catch_up: true", "catch_up: unknown key; use schedule: {cron: …, catch_up: true}"),
        ("mem_limit: 1g", "mem_limit: unknown key; use memory"),
        ("host: a.b", "host: unknown key; use domain for a DNS name, or labels to select the hosts"),
        ("machines: [a]", "machines: unknown key; use labels"),
        ("comand: x", "comand: unknown key; did you mean command?"),
        ("After: [db]", "After: unknown key; use depends_on"),
        ("asset_path: /srv/assets", "asset_path: unknown key; use assets"),
        ("restart: always", "restart: unsupported key: a service is always restarted when it exits"),
        ("options: {}", "options: unsupported key: each container option is a separate key"),
        ("x-foo: 1", "x-foo: unknown key; x-… keys are only allowed at the top level"),
        ("port: 8080, check: {path: /up}", "check.path: unknown key; use http: /PATH"),
        ("port: 8080, check: {retries: 3}", "check.retries: unknown key; use restart_after"),
        ("port: '5432:5432'", "port: 5432:5432 is a port mapping; use port: 5432 and, for an image, target_port: 5432"),
        ("port: 8080, domains: [a.b, c.d]", "domains: unknown key; use domain"),
        ("port: 8080, domain: a.b, path: '/a,/b'", 'path: "/a,/b" lists several paths; only one is allowed'),
        ("user: -1", "user: -1 is not a user name"),
        ("args: !reset x", 'args: the tag "!reset" is not allowed here'),
        ("args: {{ x }}", "args: a key cannot be a list or a mapping; {{ … }} templates are not expanded"),
        ("user: '${A}:${B}'", "user: A is not set; "),
    ],
)
def test_other_tools_syntax_gets_one_specific_suggestion(settings: str, expected: str) -> None:
    (error,) = web_errors(settings)
    assert error.startswith(expected)


@pytest.mark.parametrize("key", ["secrets", "files", "devices", "schedule", "release", "volumes", "options", "zzz", "build"])
def test_dissimilar_key_gets_no_suggestion(key: str) -> None:
    if key not in KNOWN_KEYS:
        (error,) = web_errors(f"{key}: 1")
        assert "did you mean" not in error


def test_valid_keys_are_listed_once_in_hint() -> None:
    """They are listed only if an unknown key has no specific suggestion."""
    error = input_error("services: {web: {image: x, zzz: 1, qqq: 2, environment: {}}}")
    assert [problem.rpartition(".")[2] for problem in error.problems[:2]] == ["zzz: unknown key", "qqq: unknown key"]
    assert error.hint.startswith(f"valid service keys: {', '.join(KNOWN_KEYS)}; ")
    assert "valid service keys" not in input_error("services: {web: {image: x, environment: {}}}").hint


def test_suggestions_name_only_existing_keys() -> None:
    for key in suggestions.SERVICE_SUGGESTIONS.replacements:
        if "; use " in (suggestion := suggestions.suggest_service_key(key, KNOWN_KEYS)):
            assert suggestion.partition("; use ")[2].replace(":", " ").replace(",", " ").split()[0] in KNOWN_KEYS
        assert suggestions.suggest_service_key(key, ["zzz"]) == "" or key.startswith("x-")


def test_non_ascii_service_name_gets_no_suggestion() -> None:
    """`caf` would be a useless suggestion for `café`."""
    assert "; use " not in input_error("services: {café: [run]}").message
    assert input_error("services: {My App: [run]}").message.endswith("; use my-app")


@pytest.mark.parametrize(
    ("text", "expected", "hint"),
    [
        ("service: app\nimage: me/app\nservers: [10.0.0.1]\nproxy: {host: a.b}\n", "a Kamal deploy.yml", "use services:"),
        ("service: app\nimage: me/app\n", "a Kamal deploy.yml", "use services: NAME: {image:"),
        (
            "web: bundle exec puma\nrelease: bin/rails db:migrate\n",
            "looks like a Procfile",
            "indent its lines under services:",
        ),
        ("version: '3'\nservices: {a: {image: x}}\n", "version: unsupported key: remove it", "this looks like a Com"),
        (
            "services: {a: {image: x}}\nreplicas: 2\n",
            "replicas: unknown key here; move it under a service",
            "inv service.keys",
        ),
        ("hosts: {a: {}}\n", "services: is required: a mapping of names to services", "inv service.keys"),
    ],
)
def test_other_tools_file_format_is_recognized(text: str, expected: str, hint: str) -> None:
    error = input_error(text)
    assert expected in error.message
    assert error.hint.startswith(hint)
    assert ("inv service.import" in error.hint) == (hint != "inv service.keys")


def test_procfile_lines_under_services_are_valid() -> None:
    """This is what the hint for a Procfile recommends."""
    services = parser.parse_services(
        "services:\n  web: bundle exec puma\n  worker: bundle exec sidekiq\n", Path("services.yml")
    )
    assert [(s.name, s.command) for s in services] == [
        ("web", ("bundle", "exec", "puma")),
        ("worker", ("bundle", "exec", "sidekiq")),
    ]
