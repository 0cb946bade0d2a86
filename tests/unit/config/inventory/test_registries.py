"""Tests for `registries` in hosts.yml: logins whose passwords refer to secrets."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.inventory import parser
from fabfile.config.inventory.registries import check_registry_passwords, inventory_uses_of_secret
from fabfile.config.model.cluster import Cluster, RegistryLogin
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets
from nexus_agents.protocol.images import image_registry
from tests.support.samples.cluster import SECRETS


def parse(registries: str) -> Cluster:
    text = f"{{cluster: c, registries: {registries}, hosts: {{m1: {{ssh: 192.0.2.1, roles: [manager]}}}}}}"
    return parser.parse_inventory(text, Path("/ops/hosts.yml"), state_root=Path("/ops"), home=Path("/"))[0]


@pytest.mark.parametrize(
    ("image", "registry"),
    [
        ("nginx:1.27", "docker.io"),
        ("me/app", "docker.io"),
        ("ghcr.io/me/app:1", "ghcr.io"),
        ("r.test:5000/app@sha256:00", "r.test:5000"),
        ("localhost/app", "localhost"),
        ("docker.io/me/app", "docker.io"),
    ],
)
def test_registry_is_derived_from_image_name(image: str, registry: str) -> None:
    assert image_registry(image) == registry


def test_password_secret_is_required_only_for_used_registry() -> None:
    cluster = parse("{ghcr.io: {username: me, password: TOKEN}, 'r.test:5000': {username: $oauth, password: OTHER}}")
    assert cluster.registries["ghcr.io"] == RegistryLogin("me", "TOKEN")
    assert inventory_uses_of_secret(cluster, "TOKEN") == ("registry ghcr.io",)
    check_registry_passwords(cluster, (), None)
    with pytest.raises(InputError) as caught:
        check_registry_passwords(cluster, ("ghcr.io", "docker.io"), SECRETS)
    assert caught.value.problems == ("hosts.yml: registries.ghcr.io.password: the secret TOKEN is not set",)
    assert caught.value.hint == "inv secrets.set TOKEN"
    stored = ServiceSecrets("ab" * 32, 1, {"TOKEN": ServiceSecret("x", 1, 1)})
    check_registry_passwords(cluster, ("ghcr.io",), replace(SECRETS, services=stored))


@pytest.mark.parametrize(
    ("registries", "expected"),
    [
        ("{ghcr.io: {username: me}}", "password: is required"),
        ("{ghcr.io: {username: me, password: 'hunter 2'}}", "is not a valid variable name"),
        ("{ghcr.io: {username: 'a:b', password: T}}", "is not a valid user name"),
        ("{'https://ghcr.io': {username: me, password: T}}", "is not a registry as written in image names"),
        ("{index.docker.io: {username: me, password: T}}", "write docker.io"),
        ("{ghcr: {username: me, password: T}}", "is not a registry as written in image names"),
    ],
)
def test_invalid_registry_entry_is_refused(registries: str, expected: str) -> None:
    with pytest.raises(InputError, match=r"hosts\.yml:1: registries") as caught:
        parse(registries)
    assert expected in caught.value.message
