"""Inspect containers and images from an agent's main loop."""

from __future__ import annotations

import http.client
import json
from typing import Any
from urllib.parse import quote

from .unix_http import UnixConnection

DOCKER_SOCKET = "/run/docker.sock"
TIMEOUT = 1.0  # seconds; all other instances wait meanwhile


def inspect(collection: str, name: str, timeout: float = TIMEOUT) -> dict[str, Any] | None:
    """Return Docker's description of one of its `containers` or `images`, or None if it does not exist. Raises OSError."""
    connection = UnixConnection(DOCKER_SOCKET, timeout)
    try:
        connection.request("GET", f"/{collection}/{quote(name, safe='/:@')}/json")
        response = connection.getresponse()
        if response.status == 404:
            return None
        if response.status != 200:
            raise OSError(f"Docker responded with status {response.status}")
        return dict(json.loads(response.read()))
    except (http.client.HTTPException, ValueError) as error:
        raise OSError(f"Docker is not responding: {error}") from error
    finally:
        connection.close()
