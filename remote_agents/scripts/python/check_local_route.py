"""Check whether the load balancer on this host answers a request for a route, with any status."""

from __future__ import annotations

import http.client
import socket
import ssl
from contextlib import closing

TIMEOUT = 5.0  # seconds


def main(host: str, port: int, uses_tls: bool, path: str) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with closing(http.client.HTTPConnection(host, port)) as connection:
        try:
            connection.sock = socket.create_connection(("127.0.0.1", port), TIMEOUT)
            if uses_tls:
                connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
            connection.request("GET", path, headers={"Host": host, "User-Agent": "nexus-ops"})
            connection.getresponse()
        except ssl.SSLError as error:
            # Caddy ends the handshake while it has no certificate, which a public CA cannot issue behind a firewall.
            return error.reason == "TLSV1_ALERT_INTERNAL_ERROR"
        except (OSError, http.client.HTTPException):
            return False
    return True
