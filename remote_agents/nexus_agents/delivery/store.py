"""Locate this host's images, sources and static files. The resident agent imports this module, so it stays light."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from ..common import docker_api
from ..protocol.codec import encode, short_text, try_decode
from ..protocol.delivery import Artifact, ArtifactKind, Cause, Missing
from ..protocol.peers import FailedAttempt, Fetch, FetchError, Fetches, FetchEvent, FetchState

ROOT = Path("/")
DOCKER_TIMEOUT = 180  # seconds; a Docker daemon that has just started first reads its images
SOURCE_DIRECTORIES = {ArtifactKind.SOURCE: "var/lib/nexus-releases", ArtifactKind.STATIC: "var/lib/nexus-static"}
_VERSION_NAME = re.compile(r"\w[\w.-]*/[0-9a-f]+")


def version_path(artifact: Artifact, root: Path) -> Path:
    """Return the directory of a source or of static files. Raises ValueError for any other artifact."""
    if not _is_version(artifact):
        raise ValueError(f"{artifact.name!r} is not a version of a source")
    return root / SOURCE_DIRECTORIES[artifact.kind] / artifact.name


def _is_version(artifact: Artifact) -> bool:
    return artifact.kind in SOURCE_DIRECTORIES and bool(_VERSION_NAME.fullmatch(artifact.name))


def find_present(artifacts: Collection[Artifact], root: Path = ROOT) -> set[Artifact]:
    """Return the images, sources and static files that this host has. Without a working Docker it has no images."""
    found = {artifact for artifact in filter(_is_version, artifacts) if version_path(artifact, root).is_dir()}
    with suppress(OSError):
        images = (artifact for artifact in artifacts if artifact.kind == ArtifactKind.IMAGE)
        found.update(image for image in images if docker_api.inspect("images", image.name, DOCKER_TIMEOUT))
    return found


def pull_in_subprocess(image: Artifact) -> Missing | None:
    """Run the zipapp's `pull` subcommand for an image from a registry. Returns None if it has succeeded."""
    argv = [sys.executable, "-I", sys.argv[0], "pull", image.app, image.name]
    result = subprocess.run(argv, capture_output=True, text=True, errors="replace", check=False)
    if result.returncode == 0:
        return None
    return Missing(cause=Cause.PULL_FAILED, detail=short_text(result.stderr.strip().rpartition("\n")[2]))


def fetch_in_subprocess(fetch: Fetch) -> FetchEvent:
    """Run the zipapp's `fetch` subcommand and return its final event. The memory that it needs is released afterwards."""
    argv = [sys.executable, "-I", sys.argv[0], "fetch"]
    result = subprocess.run(argv, input=encode(Fetches((fetch,))), stdout=subprocess.PIPE, check=False)
    event = try_decode(FetchEvent, result.stdout.strip().rpartition(b"\n")[2])
    if event and event.state != FetchState.RECEIVING:
        return event
    failure = FailedAttempt(origin="", error=FetchError.LOCAL, detail=f"the fetch exited with code {result.returncode}")
    return FetchEvent(artifact=fetch.artifact, state=FetchState.FAILED, failures=(failure,))
