"""Print the output of this host's metrics agent. On failure, print the reason and exit with code 1."""

from __future__ import annotations

import sys

from nexus_agents.common.unix_http import REQUEST_ERRORS, request


def main(path: str) -> None:
    try:
        status, body = request(path, "GET", "/metrics", timeout=15)
    except REQUEST_ERRORS as error:
        sys.exit(str(error))
    if status != 200:
        sys.exit(f"unexpected HTTP status {status}")
    sys.stdout.buffer.write(body)
