"""Tests for the secrets that load balancers get: password hashes, and certificates with their keys."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import bcrypt

from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets
from fabfile.config.model.service import Services, desired_routes, desired_services
from fabfile.config.services.parser import parse_services
from fabfile.deploy.delivery.file_contents import service_files_of, with_secret_digests
from fabfile.session.workspace.vault import pki
from nexus_agents.protocol.codec import encode
from tests.support.samples.cluster import SECRETS

PAIR = pki.issue_certificate(pki.create_authority("test"), ("example.org",))
PASSWORD = "correct horse"
TEXT = """services:
  web: {command: run, port: 8081, domain: example.org, basic_auth: {alice: PASSWORD}, tls: {certificate: a.pem, key: KEY}}
"""


def build(password: str = PASSWORD, key: str = "ab" * 32) -> tuple[Services, dict[str, bytes]]:
    """Return the services as published, and their files."""
    values = {name: ServiceSecret(value, 0, 1) for name, value in {"PASSWORD": password, "KEY": PAIR.key}.items()}
    secrets = replace(SECRETS, services=ServiceSecrets(key, 1, values))
    services = with_secret_digests(parse_services(TEXT, Path("services.yml"), lambda _: PAIR.cert.encode()), secrets)
    return services, service_files_of(services, secrets)


def hash_of(services: Services) -> str:
    return desired_routes(services).routes[0].accounts["alice"]


def test_only_password_hash_is_published() -> None:
    """The hash is stable until the password changes, and differs between clusters."""
    first, second = hash_of(build()[0]), hash_of(build()[0])
    assert first == second
    assert bcrypt.checkpw(PASSWORD.encode(), first.encode())
    assert first not in (hash_of(build("another horse")[0]), hash_of(build(key="cd" * 32)[0]))
    assert b"horse" not in encode([desired_services(build()[0]), desired_routes(build()[0])])


def test_route_names_the_one_file_with_the_certificate_and_key() -> None:
    """No file has the plain password."""
    services, files = build()
    digest = desired_routes(services).routes[0].custom_certificate
    assert files == {f"/etc/nexus/certificates/default/example.org.secret-{digest}": (PAIR.cert + PAIR.key).encode()}
