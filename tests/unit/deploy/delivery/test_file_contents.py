"""Tests for the digests of service secrets. Specs contain nothing else about their values."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.secrets import Secrets, ServiceSecret, ServiceSecrets
from fabfile.config.model.service import Services, desired_services
from fabfile.config.services import parser
from fabfile.deploy.delivery.file_contents import service_files_of, with_secret_digests
from nexus_agents.protocol.codec import encode
from tests.support.samples.cluster import SECRETS

PEM = "-----BEGIN\nHUSH-KEY\n"


def vault(key: str = "ab", **values: str) -> Secrets:
    entries = {name: ServiceSecret(value, 1, n) for n, (name, value) in enumerate(values.items(), 1)}
    return replace(SECRETS, services=ServiceSecrets(key * 32, len(entries), entries))


def parse(content: bytes = b"greeting = hello\n") -> Services:
    entries: dict[str, Any] = {
        "web": {"command": ["run"], "secrets": {"PGPASSWORD": "DB"}, "secret_files": ["PEM"], "labels": {"zone": "b"}},
        "conf": {"command": ["run"], "files": ["conf/a.conf:/etc/a.conf"]},
        "plain": {"command": ["run"]},
    }
    return parser.parse_services(json.dumps({"services": entries}), Path("/ops/services.yml"), lambda _: content)


def test_each_secrets_file_has_only_its_services_values_and_its_own_salt() -> None:
    """With a shared salt, a worker could guess the values of other services and versions from their digests."""
    found = []
    for value in ("one", "two"):
        secrets = vault(DB=value, PEM=PEM, OTHER="x")
        files = service_files_of(with_secret_digests(parse(), secrets), secrets)
        found += [json.loads(content) for path, content in files.items() if ".secrets-" in path]
    assert [file["values"] for file in found] == [{"DB": "one", "PEM": PEM}, {"DB": "two", "PEM": PEM}]
    assert found[0]["salt"] != found[1]["salt"]


def test_consul_gets_only_keyed_digests_of_secrets() -> None:
    """The digest depends on the key, and is stable for the same key and values so that no service restarts."""
    services, secrets = parse(), vault(DB="hunter2", PEM=PEM)
    published = desired_services(with_secret_digests(services, secrets))
    assert "hunter2" not in encode(published).decode()
    assert "HUSH" not in encode(published).decode()
    same_key = with_secret_digests(services, replace(secrets, serial=9))
    assert desired_services(same_key) == published
    other_key = with_secret_digests(services, vault(key="cd", DB="hunter2", PEM=PEM))
    assert other_key.service("web").secrets_digest != same_key.service("web").secrets_digest
    assert same_key.service("plain") == services.service("plain")


def test_changed_secret_changes_revision_only_of_its_users() -> None:
    services = parse()
    old, new = (with_secret_digests(services, vault(DB=value, PEM=PEM)) for value in ("one", "two"))
    assert [s.name for s in old if s.revision != new.service(s.name).revision] == ["web"]


def test_services_sharing_a_secret_have_different_digests() -> None:
    """Equal digests would reveal which services share a password."""
    text = json.dumps({"services": {n: {"command": ["run"], "secrets": ["DB"]} for n in ("a", "b")}})
    services = with_secret_digests(parser.parse_services(text, Path("services.yml")), vault(DB="x"))
    assert services.service("a").secrets_digest != services.service("b").secrets_digest


def test_unset_secret_is_rejected() -> None:
    with pytest.raises(InputError, match="the secret PEM is not set"):
        with_secret_digests(parse(), vault(DB="x"))
