"""Resolve an image's tag to its digest through this host's Docker daemon. Nothing is written to the host."""

from __future__ import annotations

import json

from nexus_agents.common.unix_http import REQUEST_ERRORS, request

SOCKET = "/run/docker.sock"
TIMEOUT = 30.0  # seconds


def main(image: str, login: str) -> dict[str, object]:
    """Return the `Lookup`, with the image's Linux architectures in Docker's spelling."""
    headers = {"X-Registry-Auth": login} if login else {}
    try:
        status, body = request(SOCKET, "GET", f"/distribution/{image}/json", timeout=TIMEOUT, headers=headers)
        response = json.loads(body)
        if status == 200:
            arches = [item["architecture"] for item in response.get("Platforms") or () if item["os"] == "linux"]
            return {"digest": str(response["Descriptor"]["digest"]), "architectures": arches}
        return {"error": str(response["message"])}
    except (*REQUEST_ERRORS, ValueError, LookupError, TypeError) as error:
        return {"error": f"Docker is unreachable: {error}"}
