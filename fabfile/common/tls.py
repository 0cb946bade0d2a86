"""Verify the certificates of public servers."""

from __future__ import annotations

import ssl

import certifi


def verifying_context() -> ssl.SSLContext:
    """Return a client context that trusts the system's CAs, or Mozilla's if Python finds none.

    The Python from python.org does not read the macOS keychain, and has no CA file until the user installs one.
    """
    system = ssl.get_default_verify_paths()
    context = ssl.create_default_context(cafile=None if system.cafile or system.capath else certifi.where())
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # it rejects many private CAs that browsers and curl accept
    return context


def probe_context(*, verify: bool) -> ssl.SSLContext:
    """Return a client context for test requests. Without `verify`, they must not contain credentials."""
    if verify:
        return verifying_context()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # skips the system's CA certificates, which are slow to load
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
