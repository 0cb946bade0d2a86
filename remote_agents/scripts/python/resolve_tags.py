"""Resolve image tags to digests through this host's Docker daemon.

Sent on stdin, followed by a line `main([("nginx:1.27", ""), …])`: each image with its X-Registry-Auth value, or "" for an
anonymous request. Prints a JSON list with `["sha256:…", "", ["amd64", …]]` or `["", "error", []]` per image.
Nothing is written to the host.
"""

from __future__ import annotations

import json

from nexus_agents.common.unix_http import REQUEST_ERRORS, request

SOCKET = "/run/docker.sock"
TIMEOUT = 30.0  # seconds for one image


def resolve(image: str, login: str) -> tuple[str, str, list[str]]:
    """Return (digest, "", Linux architectures) on success, or ("", error message, [])."""
    headers = {"X-Registry-Auth": login} if login else {}
    try:
        status, body = request(SOCKET, "GET", f"/distribution/{image}/json", timeout=TIMEOUT, headers=headers)
        response = json.loads(body)
        if status == 200:
            arches = [item["architecture"] for item in response.get("Platforms") or () if item["os"] == "linux"]
            return str(response["Descriptor"]["digest"]), "", arches
        return "", str(response["message"]), []
    except (*REQUEST_ERRORS, ValueError, LookupError, TypeError) as error:
        return "", f"Docker is unreachable: {error}", []


def main(images: list[tuple[str, str]]) -> None:
    print(json.dumps([resolve(*image) for image in images]))
