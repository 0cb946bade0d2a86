"""Check whether Caddy has loaded the balancer agent's routes, or has only its startup configuration."""

from __future__ import annotations

from nexus_agents.common.unix_http import REQUEST_ERRORS, request

MANAGED = b'"@id":"nexus-'  # balancer/caddy/config.py gives each configuration such an ID


def main(path: str) -> bool:
    try:
        # On a Unix socket, an empty Host header is the only one that every supported Caddy version accepts.
        _, body = request(path, "GET", "/config/admin", timeout=5, headers={"Host": ""})
    except REQUEST_ERRORS:
        return False  # Caddy is not running yet
    return MANAGED in body
