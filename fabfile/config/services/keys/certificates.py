"""Check the custom TLS certificates named by the `tls` key."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from nexus_agents.protocol.host_health import CERTIFICATE_SECONDS

from ....common.errors import KeyPath
from ....common.formatting import quote_value
from ...model.cluster import Cluster
from ...model.routes import CustomCertificate
from ...model.secrets import Secrets
from ...model.service import Published, Service, Services

# Caddy uses its internal CA for these, because no public CA issues them. Keep in sync with balancer/caddy/tls.py.
PRIVATE_SUFFIXES = (".test", ".internal", ".local", ".lan", ".localhost", ".home.arpa", ".example", ".invalid")


@dataclass(frozen=True, slots=True)
class LeafCertificate:
    """The first certificate of a chain.

    Attributes:
        names: The DNS names in its subjectAltName.
        expires_at: Unix time in seconds.
        expiry_date: The same time as an ISO date, for messages.
    """

    names: tuple[str, ...]
    expires_at: float
    expiry_date: str
    public_key: Any = field(repr=False)

    def covers(self, domain: str) -> bool:
        """Return whether the certificate is valid for `domain`. As in browsers, `*` matches exactly one label."""
        return any(name.lower() in (domain, f"*.{domain.partition('.')[2]}") for name in self.names)


def parse_leaf_certificate(chain: str) -> LeafCertificate:
    """Parse the first certificate of a PEM chain.

    Raises:
        ValueError: The text has no usable server certificate. The message is meant to follow the file name.
    """
    if "PRIVATE KEY-----" in chain:
        raise ValueError("contains a private key; store the key in the vault: inv secrets.set NAME --file key.pem")
    try:
        certificate = x509.load_pem_x509_certificates(chain.encode())[0]
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        public_key = certificate.public_key()
    except x509.ExtensionNotFound:
        raise ValueError("has no subjectAltName, which browsers require") from None
    except Exception:  # the library does not document every exception that its parsers raise
        raise ValueError("is not a PEM certificate (-----BEGIN CERTIFICATE-----)") from None
    expiry = certificate.not_valid_after_utc
    return LeafCertificate(
        tuple(names.get_values_for_type(x509.DNSName)), expiry.timestamp(), expiry.date().isoformat(), public_key
    )


def _private_key_error(leaf: LeafCertificate, key: str) -> str:
    """Return why `key` cannot be used with the certificate, or an empty string."""
    if "BEGIN OPENSSH" in key:
        return "is an SSH key; Caddy requires PKCS #8 or a traditional OpenSSL format"
    try:
        public_key = load_pem_private_key(key.encode(), None).public_key()
    except TypeError:
        return "is protected by a passphrase, which a load balancer cannot enter"
    except Exception:  # see parse_leaf_certificate
        return "is not a PEM private key"
    return "" if public_key == leaf.public_key else "does not match the certificate"


def _custom_certificates(service: Service) -> Iterator[tuple[KeyPath, CustomCertificate]]:
    """Yield each custom certificate with its key path, relative to the service."""
    declared = ((key, route) for key, route in service.keyed_routes if route.derived_from is None)
    yield from (((*key, "tls"), route.tls) for key, route in declared if route.tls)


def find_certificate_errors(services: Services, secrets: Secrets | None, now: float) -> list[str]:
    """Return an error for each expired certificate and each unusable private key.

    Secrets that are not set are skipped, because `check_service_secrets` reports them.

    Args:
        now: Unix time in seconds.
    """
    errors = []
    for service in services:
        stored = secrets.app_values(service.app) if secrets else {}
        for path, tls in _custom_certificates(service):
            leaf = parse_leaf_certificate(tls.chain)
            if leaf.expires_at <= now:
                errors.append(
                    _format_error(
                        services, service, (*path, "certificate"), f"{quote_value(tls.file)} expired on {leaf.expiry_date}"
                    )
                )
            elif tls.key in stored and (error := _private_key_error(leaf, stored[tls.key])):
                errors.append(_format_error(services, service, (*path, "key"), f"{quote_value(tls.key)} {error}"))
    return errors


def find_expiring_certificates(services: Services, now: float) -> list[str]:
    """Return a warning for each certificate that expires within `CERTIFICATE_SECONDS` of `now`."""
    return [
        _format_error(
            services,
            service,
            (*path, "certificate"),
            f"{quote_value(tls.file)} expires on {leaf.expiry_date} and is not renewed automatically",
        )
        for service in services
        for path, tls in _custom_certificates(service)
        if (leaf := parse_leaf_certificate(tls.chain)).expires_at - now < CERTIFICATE_SECONDS
    ]


def find_overlapping_certificates(services: Services, published: Published) -> Iterator[str]:
    """Warn of each certificate that also covers a domain for which another application expects an automatic one.

    Caddy selects a certificate by its names. This is not an error, because one wildcard may serve several applications.
    """
    others = [route for route in published.routes if route.app != services.app and not route.owner]
    custom = {name for route in others if route.custom_certificate for name in route.domains}
    owners = {name: route.app for route in others for name in route.domains if name not in custom}
    for service in services:
        for path, tls in _custom_certificates(service):
            leaf = parse_leaf_certificate(tls.chain)
            if covered := [f"{name} ({app})" for name, app in sorted(owners.items()) if leaf.covers(name)]:
                message = f"{quote_value(tls.file)} may also be served for other applications: {', '.join(covered)}"
                yield _format_error(services, service, (*path, "certificate"), message)


def find_wildcard_errors(services: Services, cluster: Cluster) -> list[str]:
    """Return an error for each wildcard domain for which the load balancers cannot obtain a certificate."""
    reason = "a wildcard requires a DNS challenge, which the load balancers do not support; set tls.ask or tls.certificate"
    if cluster.internal_ca:
        return []
    return [
        _format_error(services, service, path, f"{quote_value(name)}: {reason}, or list each domain")
        for service in services
        for path, name in _wildcards_without_certificate(service)
        if cluster.acme_authority or not name.endswith(PRIVATE_SUFFIXES)
    ]


def _wildcards_without_certificate(service: Service) -> Iterator[tuple[KeyPath, str]]:
    """Yield the key path and name of each wildcard domain that has no custom certificate."""
    covered = {name for route in service.all_routes if route.tls or route.ask for name in route.domains}
    wildcards = ((key, name) for key, route in service.keyed_routes for name in route.domains if name.startswith("*."))
    yield from dict.fromkeys(((*key, "domain"), name) for key, name in wildcards if name not in covered)


def _format_error(services: Services, service: Service, path: KeyPath, message: str) -> str:
    return service.error_at(path, message).render(services.file_name)
