"""Verify SSH host certificates."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Collection
from fnmatch import fnmatchcase

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

_SHA1_SIGNATURE_PREFIXES = (b"\0\0\0\7ssh-rsa", b"\0\0\0\7ssh-dss")  # OpenSSH rejects these signatures since 8.2


def verify_host_certificate(line: str, name: str, authorities: Collection[bytes], now: float) -> str:
    """Verify a host certificate, and return the public key of its certificate authority in .pub format.

    Args:
        line: The certificate in .pub format.
        name: The host name, without a port.
        authorities: The keys of the trusted authorities in SSH wire format.
        now: The current time in Unix seconds.

    Raises:
        ValueError: The certificate is not trusted. The message is phrased to follow "its certificate".
    """
    certificate = _load_signed_certificate(line)
    authority = (
        certificate.signature_key().public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
    )
    blob = b64decode(authority.split()[1])
    signature = b64decode(line.split()[1]).rpartition(blob)[2][4:]  # it follows the key and a 4-byte length
    principals = [principal.decode("utf-8", "replace") for principal in certificate.valid_principals]
    for passed, reason in (
        (blob in authorities, "is signed by another authority"),
        (not signature.startswith(_SHA1_SIGNATURE_PREFIXES), "is signed with SHA-1"),
        (certificate.type == serialization.SSHCertificateType.HOST, "is a user certificate"),
        (certificate.valid_after <= now, "is not valid yet"),
        (now < certificate.valid_before, "has expired"),
        (any(fnmatchcase(name.lower(), pattern.replace("[", "[[]")) for pattern in principals), f"is not valid for {name}"),
        (not certificate.critical_options, "has critical options"),
    ):
        if not passed:
            raise ValueError(reason)
    return authority


def _load_signed_certificate(line: str) -> serialization.SSHCertificate:
    try:
        certificate = serialization.load_ssh_public_identity(line.encode())
        if isinstance(certificate, serialization.SSHCertificate):
            certificate.verify_cert_signature()
            return certificate
    except InvalidSignature, UnsupportedAlgorithm, ValueError, AssertionError:
        pass
    raise ValueError("is malformed or has an invalid signature")
