"""Identify an image by its content. Docker's own IDs depend on the image store and on build metadata."""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from typing import Any

# The keys of an image's configuration that affect a container. Build metadata is excluded, so that identical content gives
# an identical image name.
_RUNTIME_CONFIG_KEYS = (
    "Entrypoint",
    "Cmd",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "Labels",
    "OnBuild",
    "Shell",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
)
# The other keys that builders write, in `config` and at the top level. Docker ignores them when it creates a container.
_INERT_CONFIG_KEYS = frozenset(
    (
        "ArgsEscaped",
        "AttachStderr",
        "AttachStdin",
        "AttachStdout",
        "Domainname",
        "Hostname",
        "Image",
        "OpenStdin",
        "StdinOnce",
        "Tty",
    )
)
_INERT_IMAGE_KEYS = frozenset(
    ("author", "comment", "container", "container_config", "created", "docker_version", "history", "variant")
)


def content_digest(inspected: Any) -> str:
    """Return 32 hex digits for one entry of `docker image inspect`. Raises LookupError or TypeError if it is malformed."""
    content = [inspected["Architecture"], inspected["RootFS"]["Layers"] or [], runtime_config(inspected["Config"])]
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:32]


def runtime_config(config: Any) -> dict[str, Any]:
    """Return the settings in an image's `Config` that affect a container."""
    return {key: value for key, value in (config or {}).items() if key in _RUNTIME_CONFIG_KEYS and value}


def verified_image_config(saved: bytes, inspected: Any) -> bytes:
    """Return an image configuration that runs exactly what `inspected` describes.

    This is `saved`, from an untrusted archive, if it has nothing else that Docker could act on; the image then keeps its ID.
    Docker matches keys in any case and merges duplicates, so every unknown or repeated key causes it to be replaced.
    """
    essential = {
        "architecture": inspected["Architecture"],
        "os": "linux",
        "config": runtime_config(inspected["Config"]),
        "rootfs": {"type": "layers", "diff_ids": inspected["RootFS"]["Layers"]},
    }
    with suppress(ValueError, LookupError, AttributeError):
        parsed = json.loads(saved.decode(), object_pairs_hook=_without_duplicates)
        found = {key: value for key, value in parsed.items() if key not in _INERT_IMAGE_KEYS}
        has_known_keys = parsed["config"].keys() <= {*_RUNTIME_CONFIG_KEYS, *_INERT_CONFIG_KEYS}
        if has_known_keys and found | {"config": runtime_config(parsed["config"])} == essential:
            return saved
    return json.dumps(essential).encode()


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(result := dict(pairs)) != len(pairs):
        raise ValueError("duplicate key")
    return result
