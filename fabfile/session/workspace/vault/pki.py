"""Create the cluster's certificate authority and issue certificates."""

from __future__ import annotations

import datetime
import ipaddress
from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ....config.model.secrets import SCRAPE_NAME, KeyPair

CA_DAYS = 3650
CERT_DAYS = 1825  # `inv verify` fails when less than WARN_DAYS are left; `inv secrets.rotate certs` renews
WARN_DAYS = 60
_CLOCK_SKEW = datetime.timedelta(hours=24)  # a host's clock may be behind the operator's


def create_authority(cluster: str) -> KeyPair:
    """Create a CA. Its name contains a serial number, so that a rotation can distinguish two CAs of one cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    serial = x509.random_serial_number()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Nexus {cluster[:12]} CA {serial:x}"[:64])])
    cert = (
        _certificate_builder(name, name, key, serial, CA_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(sign=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return KeyPair(_certificate_pem(cert), _key_pem(key))


def issue_certificate(authority: KeyPair, names: Sequence[str]) -> KeyPair:
    """Issue a TLS server and client certificate for `names` and 127.0.0.1. The first name is the subject.

    The metrics certificate is server-only, because the user that holds its key must not authenticate to Consul's servers.
    """
    ca_cert, ca_key = _load_key_pair(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, names[0][:64])])
    alternatives: list[x509.GeneralName] = [x509.DNSName(n) for n in names]
    alternatives.append(x509.IPAddress(ipaddress.ip_address("127.0.0.1")))
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, *([] if names[0] == SCRAPE_NAME else [ExtendedKeyUsageOID.CLIENT_AUTH])]
    # A certificate must not outlive its CA: it would be invalid, but alerts check only its own expiry date.
    days = min(CERT_DAYS, max(days_left(authority.cert), 0))
    cert = (
        _certificate_builder(subject, ca_cert.subject, key, x509.random_serial_number(), days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(sign=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return KeyPair(_certificate_pem(cert), _key_pem(key), tuple(names), authority.fingerprint)


def days_left(cert: str) -> int:
    """Return the number of whole days until a certificate expires. It is negative after expiry."""
    end = x509.load_pem_x509_certificate(cert.encode()).not_valid_after_utc
    return (end - datetime.datetime.now(datetime.UTC)).days


def read_certificate(pem: bytes) -> tuple[tuple[str, ...], float, float]:
    """Return the first certificate's DNS names and its validity period in Unix seconds. Raises ValueError if invalid."""
    cert = x509.load_pem_x509_certificate(pem)
    try:
        names = cert.extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        names = []
    return tuple(names), cert.not_valid_before_utc.timestamp(), cert.not_valid_after_utc.timestamp()


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, serial: int, days: int
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + datetime.timedelta(days=days))
    )


def _key_usage(sign: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not sign,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=not sign,
        key_cert_sign=sign,
        crl_sign=sign,
        encipher_only=False,
        decipher_only=False,
    )


def _load_key_pair(pair: KeyPair) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    key = serialization.load_pem_private_key(pair.key.encode(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)  # noqa: S101  this module generates only EC keys
    return x509.load_pem_x509_certificate(pair.cert.encode()), key


def _certificate_pem(cert: x509.Certificate) -> str:
    return cert.public_bytes(serialization.Encoding.PEM).decode()


def _key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
