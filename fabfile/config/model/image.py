"""Images that a deploy builds and uploads without a registry."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from nexus_agents.protocol.application_record import BuildInputs
from nexus_agents.protocol.spec import content_hash


def docker_arch(arch: str) -> str:
    """Return Docker's name for a host's architecture."""
    return "arm" if arch == "armv7" else arch


def host_arch(arch: str) -> str:
    """Return the inverse of `docker_arch`."""
    return "armv7" if arch == "arm" else arch


@dataclass(frozen=True, slots=True)
class ImageBuild:
    """Settings for building an image.

    Attributes:
        context: The build context, relative to services.yml.
        dockerfile: The Dockerfile, relative to the context.
        target: The build stage, or empty for the last one.
        secrets: The name of the application's secret for each ID in `RUN --mount=type=secret,id=ID`.
        recipe: If not 0, `context` is in remote_agents/, and a worker builds it. This number and `args` identify the
            image instead of the files, so that it is the same for every operator and every version of Nexus Ops.
    """

    context: str = "."
    dockerfile: str = "Dockerfile"
    args: Mapping[str, str] = field(default_factory=dict)
    target: str = ""
    secrets: Mapping[str, str] = field(default_factory=dict)
    recipe: int = 0

    def recipe_digest(self, arch: str) -> str:
        """Return the digest in the name of the image that a worker builds from a `recipe`."""
        return content_hash([arch, [self.recipe, self.args]])[:32]


@dataclass(frozen=True, slots=True)
class LocalImage:
    """An image in the operator's Docker.

    Attributes:
        local_name: Its name in the operator's Docker.
        id: Its ID in the operator's Docker.
        name: Its name on the workers. This depends only on the content, so a changed image gets a new name.
        arch: Its architecture as hosts report it, such as amd64 or armv7.
        layers: The digests of its uncompressed layers, base layer first.
        size: Its uncompressed size in bytes.
        volumes: The directories that it declares as volumes.
    """

    local_name: str
    id: str
    name: str
    arch: str
    layers: tuple[str, ...]
    size: int = 0
    volumes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerBuild:
    """A build that the operator's Docker cannot do."""

    settings: ImageBuild
    directory: Path  # the build context
    digest: str  # of its inputs at the time of the plan
    arch: str
    needs_buildkit: bool
    secrets: Mapping[str, str] = field(repr=False)  # the values, by ID
    bases: tuple[str, ...] = ()  # `TAG@DIGEST` of each base image that the worker pulls first


@dataclass(frozen=True, slots=True)
class ResolvedImages:
    """The images of an application's build.

    Attributes:
        summary_lines: One line per image, for display.
        origins: The image in the operator's Docker, or the inputs for a worker, by the ID of the build.
        volumes: The directories that the images in the local Docker declare as volumes, by service name.
        inputs: Those of the application's new and published builds, by ID.
    """

    summary_lines: tuple[str, ...] = ()
    origins: Mapping[str, LocalImage | WorkerBuild] = field(default_factory=dict)
    volumes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    inputs: Mapping[str, BuildInputs] = field(default_factory=dict)
