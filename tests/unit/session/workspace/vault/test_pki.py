"""Test the cluster's CA and host certificates: names, signatures and validity periods."""

from __future__ import annotations

import datetime
import ipaddress
import ssl
from functools import cache

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from fabfile.config.model.secrets import KeyPair, certificate_dns_names
from fabfile.session.workspace.vault import pki
from fabfile.session.workspace.vault.pki import CA_DAYS, CERT_DAYS, create_authority, days_left, issue_certificate

NOW = datetime.datetime.now(datetime.UTC)
DAY = datetime.timedelta(days=1)


@cache
def ca(cluster: str = "prod") -> KeyPair:
    return create_authority(cluster)


@cache
def host_cert(name: str = "m1", server: bool = True) -> KeyPair:
    return issue_certificate(ca(), certificate_dns_names(name, server, "dc1"))


def parse(pair: KeyPair) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pair.cert.encode())


def alt_names(pair: KeyPair) -> x509.SubjectAlternativeName:
    return parse(pair).extensions.get_extension_for_class(x509.SubjectAlternativeName).value


def verify(pair: KeyPair, authority: KeyPair, name: str, at: datetime.datetime = NOW) -> None:
    """Verify the certificate as a TLS peer would, for both server and client use."""
    policy = PolicyBuilder().store(Store([parse(authority)])).time(at)
    policy.build_server_verifier(x509.DNSName(name)).verify(parse(pair), [])
    policy.build_client_verifier().verify(parse(pair), [])


@pytest.mark.parametrize("server", [True, False])
def test_certificate_verifies_for_each_of_its_names(server: bool) -> None:
    for name in certificate_dns_names("m1", server, "dc1"):
        verify(host_cert(server=server), ca(), name)
    parse(host_cert(server=server)).verify_directly_issued_by(parse(ca()))


def test_certificate_does_not_verify_against_another_ca() -> None:
    """This includes another CA with the same cluster name."""
    for other in (create_authority("stage"), create_authority("prod")):
        with pytest.raises(VerificationError):
            verify(host_cert(), other, "localhost")
        with pytest.raises((ValueError, InvalidSignature)):
            parse(host_cert()).verify_directly_issued_by(parse(other))


@pytest.mark.parametrize("name", ["m2.node.dc1.consul", "server.dc2.consul", "consul", "example.org"])
def test_certificate_does_not_verify_for_other_names(name: str) -> None:
    with pytest.raises(VerificationError):
        verify(host_cert(), ca(), name)


def test_worker_certificate_cannot_impersonate_a_server() -> None:
    """Consul identifies servers by the name `server.<datacenter>.consul`."""
    for name in ("server.dc1.consul", "w1.server.dc1.consul"):
        with pytest.raises(VerificationError):
            verify(host_cert("w1", False), ca(), name)


@pytest.mark.parametrize(
    ("server", "names"),
    [
        (True, ["m1.server.dc1.consul", "server.dc1.consul", "m1.node.dc1.consul", "client.dc1.consul", "localhost"]),
        (False, ["m1.node.dc1.consul", "client.dc1.consul", "localhost"]),
    ],
)
def test_certificate_has_exactly_the_expected_names(server: bool, names: list[str]) -> None:
    """The key pair also records the names and the issuer."""
    pair = host_cert(server=server)
    assert alt_names(pair).get_values_for_type(x509.DNSName) == names == list(pair.names)
    assert alt_names(pair).get_values_for_type(x509.IPAddress) == [ipaddress.ip_address("127.0.0.1")]
    assert pair.issuer == ca().fingerprint != create_authority("prod").fingerprint


def test_longest_host_name_gets_a_valid_certificate() -> None:
    """The subject is truncated to X.509's limit. The full name is a subject alternative name."""
    names = certificate_dns_names("a" * 63, True, "d" * 40)
    pair = issue_certificate(ca(), names)
    verify(pair, ca(), names[0])
    assert names[0][:64] in parse(pair).subject.rfc4514_string()


def test_validity_period_matches_the_configured_days() -> None:
    """Certificates are backdated by a day to allow for clock skew."""
    now = datetime.datetime.now(datetime.UTC)
    authority = create_authority("prod")
    for pair, days in (
        (authority, CA_DAYS),
        (issue_certificate(authority, certificate_dns_names("m1", True, "dc1")), CERT_DAYS),
    ):
        certificate = parse(pair)
        assert abs(certificate.not_valid_before_utc - (now - DAY)) < datetime.timedelta(minutes=5)
        assert abs(certificate.not_valid_after_utc - (now + days * DAY)) < datetime.timedelta(minutes=5)


def test_certificate_is_invalid_outside_its_validity_period() -> None:
    for days in (-0.9, CERT_DAYS - 1):
        verify(host_cert(), ca(), "localhost", NOW + days * DAY)
    for days in (-2, CERT_DAYS + 1):
        with pytest.raises(VerificationError):
            verify(host_cert(), ca(), "localhost", NOW + days * DAY)


@pytest.mark.parametrize("days", [-3, 0, 1, 59, 1825])
def test_days_left_rounds_down(days: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is negative for an expired certificate."""
    monkeypatch.setattr(pki, "CERT_DAYS", days + 0.5)  # the extra half day makes the result independent of timing
    monkeypatch.setattr(pki, "_CLOCK_SKEW", 30 * DAY)
    assert days_left(issue_certificate(ca(), ("x",)).cert) == days


def test_no_certificate_outlives_its_ca(monkeypatch: pytest.MonkeyPatch) -> None:
    """This matters for hosts that are added years after the CA was created."""
    monkeypatch.setattr(pki, "CA_DAYS", 40)
    old = create_authority("prod")
    assert days_left(old.cert) - 1 <= days_left(issue_certificate(old, ("x",)).cert) <= days_left(old.cert)


def test_new_certificate_has_one_day_less_than_its_lifetime() -> None:
    """The first day has already begun."""
    assert (days_left(ca().cert), days_left(host_cert().cert)) == (CA_DAYS - 1, CERT_DAYS - 1)


@pytest.mark.parametrize("pair", [ca, host_cert])
def test_private_key_is_unique_p256_and_matches_the_certificate(pair: object) -> None:
    key_pair: KeyPair = pair()  # type: ignore[operator]
    key = serialization.load_pem_private_key(key_pair.key.encode(), None)
    assert key.public_key() == parse(key_pair).public_key()
    assert key.curve.name == "secp256r1"  # type: ignore[union-attr]
    assert len({ca().key, host_cert().key, host_cert("w1", False).key}) == 3


def test_only_the_ca_can_sign_certificates() -> None:
    """The CA cannot sign intermediate CAs. A host certificate is valid for TLS servers and clients."""
    basic, usage = x509.BasicConstraints, x509.KeyUsage
    ca_extensions, host_extensions = parse(ca()).extensions, parse(host_cert()).extensions
    assert ca_extensions.get_extension_for_class(basic).value == basic(ca=True, path_length=0)
    assert host_extensions.get_extension_for_class(basic).value.ca is False
    can_sign = [e.get_extension_for_class(usage).value.key_cert_sign for e in (ca_extensions, host_extensions)]
    assert can_sign == [True, False]
    assert all(e.get_extension_for_class(kind).critical for e in (ca_extensions, host_extensions) for kind in (basic, usage))
    purposes = host_extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert set(purposes) == {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}


def test_certificate_signed_by_a_host_is_not_trusted() -> None:
    forged = issue_certificate(host_cert(), ("server.dc1.consul",))
    policy = PolicyBuilder().store(Store([parse(ca())])).time(NOW)
    with pytest.raises(VerificationError):
        policy.build_server_verifier(x509.DNSName("server.dc1.consul")).verify(parse(forged), [parse(host_cert())])


def test_openssl_loads_a_bundle_of_two_cas() -> None:
    context = ssl.create_default_context(cadata=ca().cert + create_authority("prod").cert)
    assert context.cert_store_stats()["x509_ca"] == 2


def test_two_cas_of_one_cluster_are_distinguishable() -> None:
    """Both are trusted during a rotation."""
    first, second = ca(), create_authority("prod")
    assert parse(first).subject != parse(second).subject
    assert parse(first).serial_number != parse(second).serial_number
    assert first.fingerprint != second.fingerprint


def test_two_cas_are_distinguishable_with_the_longest_cluster_name() -> None:
    assert parse(create_authority("p" * 63)).subject != parse(create_authority("p" * 63)).subject
