"""Decide which published images, sources and static files each host lacks, and which hosts can provide them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Literal

from nexus_agents.protocol import capacity
from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY, WORKER_BUILD_TAG
from nexus_agents.protocol.spec import ServiceSpec

from ..config.model.cluster import Host
from ..config.model.service import Published
from ..facts.model import Facts
from .file_contents import can_run_on
from .variants import images_of


@dataclass(frozen=True, slots=True)
class Artifact:
    """One build of an image, a source or static files.

    Attributes:
        name: Its name on the hosts: an image reference, or `SERVICE/VERSION`.
        build: The image ID or manifest checksum that its content must match. Empty if it was never built for `arch`.
        arch: Empty if all hosts have the same build.
    """

    kind: Literal["image", "source", "static"]
    name: str
    build: str
    arch: str = ""

    @property
    def title(self) -> str:
        """A short name for display, such as `source of web 0123456789ab`."""
        if self.kind == "image":
            return f"image {self.name}"
        service, _, version = self.name.partition("/")
        return f"{'source' if self.kind == 'source' else 'static files'} of {service} {version[:12]}"


class Reason(Enum):
    """Why a host does not get a version."""

    ARCHITECTURE = "it was not built for the host's architecture"
    NO_ORIGIN = "neither a reachable host nor this machine has it"
    COPY_FAILED = "it could not be copied"


@dataclass(frozen=True, slots=True, kw_only=True)
class Unavailable:
    """A version of a service that a host does not get. If `is_current` is false, only a revert or a rollback needs it."""

    app: str
    service: str
    host: str
    reason: Reason
    is_current: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """An artifact that a host must have for one version of a service. `is_current` is true for the published version."""

    artifact: Artifact
    host: str
    app: str
    service: str
    is_current: bool

    def unavailable(self, reason: Reason) -> Unavailable:
        """Return the entry that reports this need as unmet."""
        return Unavailable(app=self.app, service=self.service, host=self.host, reason=reason, is_current=self.is_current)


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy:
    """The transfer of an artifact to the hosts that lack it.

    Attributes:
        is_local: Whether this machine has it. It is then the first origin.
        origins: The hosts that claim to have it, in the order in which they are tried.
    """

    artifact: Artifact
    needs: tuple[Need, ...]
    is_local: bool
    origins: tuple[str, ...]

    @property
    def targets(self) -> tuple[str, ...]:
        """The hosts that lack the artifact."""
        return tuple(dict.fromkeys(need.host for need in self.needs))


@dataclass(frozen=True, slots=True)
class ReplicationPlan:
    """The copies to make, in order, and what cannot be provided."""

    copies: tuple[Copy, ...] = ()
    unavailable: tuple[Unavailable, ...] = ()

    @property
    def has_work(self) -> bool:
        """Whether any host gets a copy."""
        return bool(self.copies)

    @property
    def lines(self) -> tuple[str, ...]:
        """One line per copy. It omits the origin, so that a saved plan is valid on another machine."""
        return tuple(f"+ {copy.artifact.title} to {', '.join(copy.targets)}" for copy in self.copies)


def list_needs(
    specs: Iterable[ServiceSpec],
    hosts: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published,
    desired: Mapping[str, ServiceSpec],
) -> list[Need]:
    """Return what the reachable `hosts` need for these versions, whether they have it or not.

    The published versions come last, because load balancers order static files by the time of their upload.

    Args:
        desired: The specs that decide where each service may run, by name. Versions of other services are skipped.
    """
    needs = []
    for spec in specs:
        if spec.unverified or (placed := desired.get(spec.name)) is None:
            continue
        current = published.services.get(spec.name, spec)
        for host in (host for host in hosts if host.name in facts):
            fact, artifacts = facts[host.name], list(_static_files(spec) if host.has_role("loadbalancer") else ())
            # Docker is only installed for a desired version.
            if can_run_on(placed, host, published.volume_hosts) and (
                placed.image or not spec.image or fact.docker == "ready"
            ):
                artifacts += _worker_artifacts(spec, fact.arch or "")
            for artifact in artifacts:
                is_current = artifact.name in _artifact_names(current)
                # An earlier version is never built for another architecture.
                if artifact.build or (is_current and spec.variants == current.variants):
                    needs.append(
                        Need(artifact=artifact, host=host.name, app=spec.app, service=spec.name, is_current=is_current)
                    )
    return sorted(dict.fromkeys(needs), key=lambda need: need.is_current)


def _artifact_names(spec: ServiceSpec) -> tuple[str, ...]:
    return (*images_of(spec), f"{spec.name}/{spec.source_sha256}", f"{spec.name}/{spec.static_sha256}")


def _static_files(spec: ServiceSpec) -> Iterator[Artifact]:
    if spec.static_sha256:
        yield Artifact("static", f"{spec.name}/{spec.static_sha256}", spec.static_sha256)


def _worker_artifacts(spec: ServiceSpec, arch: str) -> list[Artifact]:
    """Return what a worker needs to run the version. If it cannot, return only the builds that do not exist."""

    def build_of(name: str) -> str:
        return spec.variants[name].get(arch, "") if spec.variants.get(name) else name

    local = (image for image in images_of(spec) if image.startswith(f"{LOCAL_IMAGE_REGISTRY}/"))
    artifacts = [Artifact("image", image, build_of(image), arch) for image in local]
    if version := spec.source_sha256:
        artifacts.append(
            Artifact("source", f"{spec.name}/{version}", build_of(version), arch if spec.variants.get(version) else "")
        )
    unbuilt = [artifact for artifact in artifacts if not artifact.build]
    return artifacts if not unbuilt and capacity.can_run_on(spec.architectures, arch) else unbuilt


def decide_copies(
    missing: Iterable[Need], holders: Mapping[Artifact, Iterable[str]], local: Collection[Artifact]
) -> ReplicationPlan:
    """Plan a copy for each artifact that this machine (`local`) or one of its `holders` has."""
    by_artifact: dict[Artifact, list[Need]] = {}
    for need in missing:
        by_artifact.setdefault(need.artifact, []).append(need)
    copies, unavailable = [], list[Unavailable]()
    for artifact, needs in by_artifact.items():
        copy = Copy(
            artifact=artifact, needs=tuple(needs), is_local=artifact in local, origins=tuple(holders.get(artifact, ()))
        )
        if artifact.build and (copy.is_local or copy.origins):
            copies.append(copy)
        else:
            unavailable += (need.unavailable(Reason.NO_ORIGIN if artifact.build else Reason.ARCHITECTURE) for need in needs)
    return ReplicationPlan(tuple(copies), tuple(dict.fromkeys(unavailable)))


def possible_origins(artifact: Artifact, facts: Mapping[str, Facts], needs: Iterable[Need]) -> list[str]:
    """Return the hosts that may provide an artifact if they have it, the largest first.

    The content of a build on a worker cannot be verified, so only the workers that run it are trusted with it. The largest
    of them has usually built it.
    """
    hosts = [name for name, fact in facts.items() if artifact.arch in ("", fact.arch)]
    if WORKER_BUILD_TAG in artifact.build:
        trusted = {need.host for need in needs if need.artifact == artifact}
        hosts = [name for name in hosts if name in trusted]
    return sorted(hosts, key=lambda name: -facts[name].memory_kb)


def unavailable_warnings(entries: Collection[Unavailable]) -> Iterator[str]:
    """Yield a warning for each service and reason, and then one that names the applications to deploy again."""
    hosts: dict[tuple[str, Reason, bool], dict[str, None]] = {}
    for entry in entries:
        hosts.setdefault((entry.service, entry.reason, entry.is_current), {})[entry.host] = None
    for (service, reason, is_current), names in hosts.items():
        version = "the current version" if is_current else "an earlier version, for a revert or a rollback,"
        yield f"{', '.join(names)} cannot get {version} of {service}: {reason.value}"
    if apps := sorted({entry.app for entry in entries if entry.is_current}):
        yield f"deploy {'this application' if len(apps) == 1 else 'these applications'} again: {', '.join(apps)}"
