"""Check certificate expiry and the age of secrets."""

from __future__ import annotations

from collections.abc import Iterator

from nexus_agents.protocol.host_health import is_expiring, is_renewal_overdue

from ....common.formatting import format_local_time
from ....health.problems import Severity
from ..model import Certificate, Check, Diagnostics, Issue

DAY = 86_400
_MAX_SECRET_AGE = 730 * DAY
_AUTHORITY_WARNING = 180 * DAY  # no alert covers the CA, whose certificate is issued for 10 years
_CUSTOM_URGENT_DAYS = 7  # days before expiry at which a custom certificate is more than a risk


def _check_consul_certificates(diagnostics: Diagnostics) -> Iterator[Issue]:
    for certificate in diagnostics.certificates:
        remaining = certificate.not_after - diagnostics.now
        is_due = {"agent": is_expiring(remaining, diagnostics.rules), "authority": remaining < _AUTHORITY_WARNING}
        if is_due.get(certificate.kind):
            subject = "the Consul agent" if certificate.kind == "agent" else "the cluster's CA"
            yield Issue(
                (certificate.host,),
                {"what": subject, **_expiry_values(certificate)},
                Severity.DOWN if certificate.not_after < diagnostics.now else None,
            )


def _check_custom_certificates(diagnostics: Diagnostics) -> Iterator[Issue]:
    for certificate in diagnostics.certificates:
        days = (certificate.not_after - diagnostics.now) / DAY
        if certificate.kind == "own" and is_expiring(days * DAY, diagnostics.rules):
            severity = Severity.DOWN if days < 0 else Severity.RISK if days > _CUSTOM_URGENT_DAYS else Severity.SOON
            yield Issue((certificate.host,), {"what": ", ".join(certificate.names), **_expiry_values(certificate)}, severity)


def _check_automatic_certificates(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report certificates whose renewal is overdue.

    Only the one that expires last counts for each domain, because the others are superseded.
    """
    newest: dict[tuple[str, str], Certificate] = {}
    for certificate in sorted(diagnostics.certificates, key=lambda candidate: candidate.not_after):
        newest.update(
            {
                (certificate.host, name): certificate
                for name in certificate.names
                if certificate.kind == "users" and name in diagnostics.domains
            }
        )
    for (host, name), certificate in newest.items():
        lifetime = certificate.not_after - certificate.not_before
        if is_renewal_overdue(certificate.not_after - diagnostics.now, lifetime, diagnostics.rules):
            yield Issue(
                (host,),
                {"what": name, **_expiry_values(certificate)},
                Severity.DOWN if certificate.not_after < diagnostics.now else None,
            )


def _expiry_values(certificate: Certificate) -> dict[str, str]:
    return {"when": format_local_time(certificate.not_after, "%Y-%m-%d")}


def _check_secret_age(diagnostics: Diagnostics) -> Iterator[Issue]:
    for kind, since in sorted(diagnostics.maintenance.rotated_at.items()):
        if diagnostics.now - since > _MAX_SECRET_AGE:
            yield Issue((), {"kind": kind}, since=since)


def _check_unfinished_rotation(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report unfinished rotations, which `deploy` does not complete and `plan` does not show."""
    for kind in diagnostics.maintenance.pending_rotations:
        yield Issue((), {"kind": kind})


CERTIFICATE_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "certificates",
        "the agents' certificates do not expire within the time of the alert `certificate`, nor the CA's within 180 days",
        Severity.SOON,
        "the certificate of {what} expires on {when}",
        "inv secrets.rotate certs",
        _check_consul_certificates,
    ),
    Check(
        "custom certificates",
        "custom certificates do not expire within the time of the alert `certificate`",
        Severity.SOON,
        "the custom certificate for {what} expires on {when}",
        "replace the certificate file next to services.yml\ninv deploy",
        _check_custom_certificates,
    ),
    Check(
        "automatic certificates",
        "Caddy renews its certificates on time",
        Severity.SOON,
        "the certificate for {what} expires on {when} and has not been renewed",
        "docs/runbook/certificate-errors.md",
        _check_automatic_certificates,
    ),
    Check(
        "rotation",
        "no secret rotation is unfinished",
        Severity.BROKEN,
        "the rotation of {kind} is unfinished: the old secrets are still valid",
        "inv secrets.rotate {kind}",
        _check_unfinished_rotation,
    ),
    Check(
        "old secrets",
        "the gossip key, tokens and certificates are less than two years old",
        Severity.RISK,
        "no recent rotation of the cluster's {kind} is recorded",
        "inv secrets.rotate {kind}",
        _check_secret_age,
    ),
)
