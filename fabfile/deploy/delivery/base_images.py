"""Update the base images of builds for `--pull`, in the operator's Docker or on the worker that builds."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from nexus_agents.protocol.call_messages import Lookup
from nexus_agents.protocol.spec import content_hash

from ...common.errors import NexusError
from ...common.formatting import Reporter, sanitize_line
from ...session.artifacts import docker
from .model import image_repository
from .registry_images import DIGEST

PULL_SUFFIX = "-pull-"  # in the ID of a build on a worker, between the digests of its inputs and of its base images


@dataclass(slots=True, kw_only=True)
class BasePuller:
    """The base images of one deploy. Each is requested once, and one that is unavailable only causes a warning.

    Attributes:
        at: The time of `--pull`, in Unix seconds.
        own: The repositories of the application's local images, which no registry's image may replace.
        query: Looks up a tag through a worker.
        pulled: Whether the operator's Docker has the current image, by tag.
        digests: What the registry returned to a worker, by tag. Empty if the query failed.
    """

    at: int
    own: Collection[str]
    query: Callable[[str], Lookup]
    report: Reporter
    pulled: dict[str, bool] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)

    def pull(self, names: Iterable[str], arch: str) -> None:
        """Update these images in the operator's Docker, except those that were built there."""
        for name in self._tags(names):
            if name in self.pulled or self._is_local(name, arch):
                continue
            self.report(f"pulling {name}")
            try:
                docker.pull_image(name, arch)
                self.pulled[name] = True
            except NexusError as error:
                self.pulled[name] = False
                self.report(f"warning: the base image {name} is not updated: {error.message}")

    def pin(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return `TAG@DIGEST` for each of these images whose registry responds."""
        tags = self._tags(names)
        for name in (name for name in tags if name not in self.digests):
            lookup = self.query(name)
            self.digests[name] = lookup.digest if DIGEST.fullmatch(lookup.digest) else ""
            if not self.digests[name]:
                reason = sanitize_line(lookup.error or "invalid digest")
                self.report(f"warning: the base image {name} is not updated: {reason}")
        return tuple(f"{name}@{self.digests[name]}" for name in tags if self.digests[name])

    def suffix(self, bases: Collection[str], *, installs_packages: bool) -> str:
        """Return what distinguishes a build on these pinned images from earlier builds of the same files.

        Only a build shows whether packages have changed, which is too late for the plan. They count as new once a day.
        """
        day = time.strftime("%Y%m%d-", time.gmtime(self.at)) if installs_packages else ""
        return PULL_SUFFIX + day + content_hash(sorted(bases))[:12]

    def _tags(self, names: Iterable[str]) -> list[str]:
        return sorted(name for name in names if "@" not in name and image_repository(name) not in self.own)

    def _is_local(self, name: str, arch: str) -> bool:
        def registry_has(reference: str) -> bool:
            try:
                docker.pull_image(reference, arch)  # a pull by digest cannot replace the local image
            except NexusError:
                self.report(
                    f"warning: the base image {name} is not updated: its registry does not confirm this machine's copy"
                )
                self.report(f"hint: unless it was built here, run: docker pull {name}")
                self.pulled[name] = False
                return False
            return True

        with suppress(NexusError, LookupError):
            return not docker.is_from_registry(docker.inspect_image(name), name, registry_has)
        return False
