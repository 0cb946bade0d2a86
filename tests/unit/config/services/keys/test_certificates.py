"""Tests for validating user-supplied certificates, load balancer secrets and wildcard domains."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.secrets import Secrets, ServiceSecret, ServiceSecrets
from fabfile.config.model.service import Published, Services, desired_routes
from fabfile.config.services.keys.certificates import (
    PRIVATE_SUFFIXES,
    find_certificate_errors,
    find_expiring_certificates,
    find_overlapping_certificates,
    find_wildcard_errors,
    parse_leaf_certificate,
)
from fabfile.config.services.keys.secrets import check_service_secrets, services_by_secret
from fabfile.config.services.parser import parse_services
from fabfile.session.workspace.vault import pki
from fabfile.session.workspace.vault.service_secrets import require_secrets
from nexus_agents.balancer.caddy import tls
from nexus_agents.protocol.host_health import CERTIFICATE_SECONDS
from tests.support.samples.cluster import CLUSTER

AUTHORITY = pki.create_authority("test")
PAIR, OTHER = (pki.issue_certificate(AUTHORITY, ("example.org",)) for _ in range(2))
EXPIRES_AT = parse_leaf_certificate(PAIR.cert).expires_at
TEXT = """services:
  web: {command: run, port: 8081, domain: example.org, tls: {certificate: site.pem, key: SITE_KEY},
        basic_auth: {alice: PASSWORD}}
"""


def parse() -> Services:
    return parse_services(TEXT, Path("services.yml"), lambda _: PAIR.cert.encode())


def make_secrets(**values: str) -> Secrets:
    entries = {name: ServiceSecret(value, 0, 1) for name, value in values.items()}
    return Secrets("", AUTHORITY, (), services=ServiceSecrets("ab" * 32, 1, entries))


def test_valid_certificate_warns_only_shortly_before_expiry() -> None:
    """Nexus Ops does not renew these certificates, so it warns two weeks ahead."""
    assert find_certificate_errors(parse(), make_secrets(SITE_KEY=PAIR.key), EXPIRES_AT - 1) == []
    assert find_expiring_certificates(parse(), EXPIRES_AT - CERTIFICATE_SECONDS - 1) == []
    assert "site.pem expires on 2" in find_expiring_certificates(parse(), EXPIRES_AT - CERTIFICATE_SECONDS + 1)[0]


@pytest.mark.parametrize(
    ("key", "now", "expected"),
    [
        (PAIR.key, EXPIRES_AT, "tls.certificate: site.pem expired on "),
        (OTHER.key, EXPIRES_AT - 1, "tls.key: SITE_KEY does not match the certificate"),
        (PAIR.cert, EXPIRES_AT - 1, "tls.key: SITE_KEY is not a PEM private key"),
    ],
)
def test_expired_certificate_or_wrong_key_is_refused(key: str, now: float, expected: str) -> None:
    """The error must not contain key material."""
    (error,) = find_certificate_errors(parse(), make_secrets(SITE_KEY=key), now)
    assert error.startswith(f"services.yml:2: services.web.{expected}")
    assert "-----" not in error


def test_load_balancer_secrets_must_be_set_and_valid() -> None:
    """A password must be a single line of reasonable length. Errors never contain its value."""
    assert services_by_secret(parse()) == {"PASSWORD": ("web",), "SITE_KEY": ("web",)}
    with pytest.raises(InputError) as caught:
        check_service_secrets(parse(), None)
    assert [error.partition("web.")[2] for error in caught.value.problems] == [
        "tls: the secret SITE_KEY is not set",
        "basic_auth: the secret PASSWORD is not set",
    ]
    for value in ("hush", "hush" * 20, "hush\nhush hush"):
        with pytest.raises(InputError, match="the secret PASSWORD, for alice, is not a valid password") as caught:
            check_service_secrets(parse(), make_secrets(SITE_KEY=PAIR.key, PASSWORD=value))
        assert "hush" not in str(caught.value)


def test_wildcard_without_certificate_source_is_refused() -> None:
    """A wildcard needs either Caddy's internal CA or a user-supplied certificate."""
    wildcard = pki.issue_certificate(AUTHORITY, ("*.b.org",))
    text = """services:
  web: {command: run, port: 8081, domain: [a.org, "*.a.org"], routes: [{domain: "*.c.org"}, {domain: "*.d.test"}]}
  own: {command: run, port: 8082, domain: "*.b.org", tls: {certificate: b.pem, key: KEY},
        routes: [{domain: "*.b.org", path: /x}]}
"""
    services = parse_services(text, Path("services.yml"), lambda _: wildcard.cert.encode())
    public = replace(CLUSTER, internal_ca=None, acme_authority=None)
    errors = find_wildcard_errors(services, public)
    assert [error.partition(": a wildcard requires a DNS challenge")[0] for error in errors] == [
        'services.yml:2: services.web.domain: "*.a.org"',
        'services.yml:2: services.web.routes[0].domain: "*.c.org"',
    ]
    assert len(find_wildcard_errors(services, replace(public, acme_authority="https://ca.a.org/dir"))) == 3
    assert find_wildcard_errors(services, replace(public, internal_ca=True)) == []
    with pytest.raises(InputError, match="DNS challenge"):
        require_secrets(public, services)


def test_private_suffixes_match_load_balancer() -> None:
    assert PRIVATE_SUFFIXES == tls.PRIVATE_SUFFIXES


@pytest.mark.parametrize("name", ["blog.example.org", "*.example.org"])
def test_certificate_that_covers_the_domain_of_another_application_warns(name: str) -> None:
    chain = pki.issue_certificate(AUTHORITY, ("example.org", name)).cert
    services = parse_services(TEXT, Path("services.yml"), lambda _: chain.encode())
    text = "{app: blog, services: {web: {command: run, port: 8081, domain: blog.example.org}}}"
    [blog] = desired_routes(parse_services(text, Path("services.yml"))).routes
    [warning] = find_overlapping_certificates(services, Published(routes=(blog,)))
    assert "blog.example.org (blog)" in warning
    for unaffected in (
        replace(blog, app=services.app),
        replace(blog, owner=services.app),
        replace(blog, custom_certificate="digest"),
        replace(blog, domain="a.blog.example.org"),
    ):
        assert not list(find_overlapping_certificates(services, Published(routes=(unaffected,))))
