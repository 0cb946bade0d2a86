"""Interpret the references of images."""

from __future__ import annotations

# The registry in the name of such an image on the workers. The domain is reserved (RFC 2606), so it can never be pulled.
LOCAL_IMAGE_REGISTRY = "nexus.invalid"
WORKER_BUILD_TAG = ":inputs-"  # precedes the digest in the ID of a build on a worker
DOCKER_HUB = "docker.io"
_DOCKER_HUB_AUTH_KEY = "https://index.docker.io/v1/"


def image_registry(image: str) -> str:
    """Return the registry of an image: `ghcr.io` for `ghcr.io/me/app:1`, `docker.io` for `nginx`."""
    head, slash, _ = image.partition("/")
    return head if slash and ("." in head or ":" in head or head == "localhost") else DOCKER_HUB


def docker_auth_key(registry: str) -> str:
    """Return the key under which the Docker client looks up the credentials for a registry."""
    return _DOCKER_HUB_AUTH_KEY if registry == DOCKER_HUB else registry


def full_repository(image: str) -> str:
    """Return an image's reference without its tag and digest: `ghcr.io/me/app` for `ghcr.io/me/app:1`."""
    directory, slash, name = image.partition("@")[0].rpartition("/")
    return directory + slash + name.partition(":")[0]
