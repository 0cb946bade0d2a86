"""Read the validity period of a served certificate."""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Mapping
from typing import Any

from ..common.x509 import parse_validity

TIMEOUT = 5.0  # seconds
NO_CERTIFICATE = (0, 0)  # the validity period reported for a load balancer that responds but has no certificate


def probe_validity(job: Mapping[str, Any]) -> str:
    """Fetch a load balancer's certificate and return "NOT_BEFORE NOT_AFTER" as Unix times.

    Args:
        job: The "address" and "port" to connect to, and the "domain" to request.

    Raises:
        OSError: The connection or the handshake failed.
    """
    try:
        not_before, not_after = parse_validity(_fetch_certificate(job))
    except ssl.SSLError as error:
        is_address = re.fullmatch(r"[0-9.]+|.*:.*", job["domain"])  # SNI cannot carry an IP address
        if error.reason != "TLSV1_ALERT_INTERNAL_ERROR" or is_address:  # Caddy sends this alert if it has no certificate
            raise
        not_before, not_after = NO_CERTIFICATE
    return f"{not_before} {not_after}"


def _fetch_certificate(job: Mapping[str, Any]) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection((job["address"], job["port"]), TIMEOUT) as tcp_socket,
        context.wrap_socket(tcp_socket, server_hostname=job["domain"].replace("*", "nexus-any-name")) as tls_socket,
    ):
        return tls_socket.getpeercert(binary_form=True) or b""
