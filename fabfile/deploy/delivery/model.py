"""Name the sources, images and assets of services.

On a host, a source is a directory named `SERVICE/CHECKSUM`. The checksum is that of its manifest, which is reproducible:
the same files give the same checksum on any machine.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, Literal

from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.delivery import is_eligible
from nexus_agents.protocol.image_content import content_digest, runtime_config
from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import version_digest

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.inventory.registries import has_local_image
from ...config.model.cluster import Host
from ...config.model.image import LocalImage, docker_arch, host_arch
from ...config.model.resolved import ResolvedService, ResolvedServices
from ...config.model.service import Published, Service, Services
from ...config.model.versions import differs_only_in_digest
from ...session.facts.model import Facts

_SOURCE_DIRECTORIES = {"source": "/var/lib/nexus-releases", "static": "/var/lib/nexus-static"}


@dataclass(frozen=True, slots=True)
class SourceUpload:
    """A version of a source to upload to a host.

    Attributes:
        sha256: The checksum that identifies the version.
        active_sha256: The checksum of the published version, or "" for a new service.
        size: The uncompressed bytes of the files that the host is not known to have.
        kind: "static" for files that the load balancers serve.
        variant: The checksum of the build for the host's architecture, if the version has one per architecture.
    """

    service: str
    sha256: str
    active_sha256: str = ""
    size: int = 0
    kind: Literal["source", "static"] = "source"
    variant: str = ""
    app: str = DEFAULT_APP

    @property
    def checksum(self) -> str:
        """The checksum of the content in the local cache."""
        return self.variant or self.sha256

    @property
    def path(self) -> str:
        """The path on a host, relative to the directory of all sources."""
        return f"{self.service}/{self.sha256}"

    @property
    def directory(self) -> str:
        """The directory on a host that contains the service's versions."""
        return f"{_SOURCE_DIRECTORIES[self.kind]}/{self.service}"


def with_source_digests(
    services: Services, source_digests: Mapping[str, str], static_digests: Mapping[str, str] = MappingProxyType({})
) -> Services:
    """Return the services with the checksums of their sources and static files. Both mappings are keyed by service."""
    entries = (replace(s, source_sha256=source_digests.get(s.name, s.source_sha256)) for s in services)
    return replace(
        services, entries=tuple(replace(s, static_sha256=static_digests.get(s.name, s.static_sha256)) for s in entries)
    )


def with_rolled_back_versions(
    services: ResolvedServices, published: Published, logins: Collection[str] | None = None
) -> ResolvedServices:
    """Keep each rolled-back service at its previous version while services.yml still specifies the reverted one.

    Args:
        logins: Those of the existing deploy keys, if they are known. The rollback of any other key does not last.
    """

    def apply_rollback(service: ResolvedService) -> ResolvedService:
        spec = published.services.get(service.name)
        if not (spec and spec.rolled_back_from) or (logins is not None and spec.rolled_back_from.key not in ("", *logins)):
            return service
        described = version_digest(spec) if _keeps_digest(service, spec) else spec.rolled_back_from.version
        return replace(service, rollback_spec=spec) if described == version_digest(service.spec()) else service

    return replace(services, entries=tuple(apply_rollback(service) for service in services))


def _keeps_digest(service: Service, rolled_back: ServiceSpec) -> bool:
    """Return whether the service keeps the image digest that a rollback has restored.

    This applies if the rollback changed only the digest of the tag, unless the service has `pull: always`. The service then
    keeps that digest until a deploy with `--pull`.
    """
    rejected = rolled_back.rolled_back_from
    return service.pull != "always" and rejected is not None and differs_only_in_digest(rolled_back, rejected)


def rollback_warnings(services: ResolvedServices) -> Iterator[str]:
    """Yield a warning for each service that a rollback keeps at an older version than services.yml specifies."""
    for service in services:
        if service.rollback_spec is not None and not _keeps_digest(service, service.rollback_spec):
            yield (
                f"{service.name} stays at its previous version because services.yml still specifies the rolled-back one; "
                f"change it, or undo the rollback: inv service.rollback {service.name}"
            )
            if (digest := service.spec().secrets_digest) and digest != service.secrets_digest:
                yield f"{service.name} keeps that version's secret values, because services.yml gives it other secrets"


def sources_of(specs: Iterable[ServiceSpec]) -> list[SourceUpload]:
    """Return the distinct sources and static files of these versions."""
    sources = []
    for spec in specs:
        sources.append(SourceUpload(spec.name, spec.source_sha256, app=spec.app))
        sources.append(SourceUpload(spec.name, spec.static_sha256, kind="static", app=spec.app))
    return [source for source in dict.fromkeys(sources) if source.sha256]


def stored_checksums(specs: Iterable[ServiceSpec]) -> set[str]:
    """Return the checksums under which the local cache has the sources and static files of these versions."""
    checksums = set[str]()
    for spec in specs:
        checksums.update(spec.variants.get(spec.source_sha256, {}).values() or [spec.source_sha256], [spec.static_sha256])
    return checksums - {""}


def has_unneeded_sources(
    existing: frozenset[str], needed: Collection[ServiceSpec], app: str, include_static: bool = False
) -> bool:
    """Return whether a host with these paths may have one that the application should remove.

    Args:
        needed: The needed versions of all applications.
        include_static: Also count earlier static files, which the host may still serve.
    """
    ignored = {spec.name for spec in needed if spec.app != app or (spec.static_sha256 and not include_static)}
    return any(path.partition("/")[0] not in ignored for path in existing - {source.path for source in sources_of(needed)})


def describe_host(host: Host, architecture: str | None = None) -> ClusterHost:
    """Return the properties of a host that decide what it needs."""
    return ClusterHost(address="", roles=host.roles, labels=host.labels, architecture=architecture)


def is_eligible_host(spec: ServiceSpec, host: Host, volume_hosts: Mapping[str, str]) -> bool:
    """Apply the protocol's `is_eligible` to a host of the inventory."""
    return is_eligible(spec, host.name, describe_host(host), volume_hosts)


def parse_local_image(reference: str, inspected: Any, app: str = DEFAULT_APP) -> LocalImage:
    """Parse one entry of `docker image inspect`. Raises LookupError or TypeError if it is malformed."""
    layers = tuple(str(layer) for layer in inspected["RootFS"]["Layers"] or ())
    config = runtime_config(inspected["Config"])
    name = f"{worker_repository(reference, app)}:{content_digest(inspected)}"
    size, volumes = int(inspected.get("Size") or 0), tuple(sorted(config.get("Volumes", {})))
    return LocalImage(reference, inspected["Id"], name, host_arch(inspected["Architecture"]), layers, size, volumes)


def has_content_digest(image: LocalImage, build: str) -> bool:
    """Return whether an image from `parse_local_image` is the build with this ID, whatever their repositories are."""
    return image.name.rpartition(":")[2] == build.rpartition(":")[2]


def worker_repository(reference: str, app: str) -> str:
    """Return the repository of a local image on the workers. It names the application, which images.sh needs to prune it."""
    owner = "" if app == DEFAULT_APP else f"apps/{app}/"
    return f"{LOCAL_IMAGE_REGISTRY}/{owner}{image_repository(reference)}"


def image_repository(image: str) -> str:
    """Return the repository of an image reference: `ghcr.io/me/app:1` -> `me/app`."""
    path = image.partition("@")[0]
    head, slash, rest = path.partition("/")
    path = rest if slash and ("." in head or ":" in head) else path
    directory, slash, name = path.rpartition("/")
    return f"{directory}{slash}{name.partition(':')[0]}"


def services_with_local_images(services: Services) -> list[Service]:
    """Return the services that use a local image, plus a pseudo-service for each release command with its own stage."""
    release_stages = [
        replace(
            s,
            name=_release_image_key(s),
            image=f"{image_repository(s.image)}-release",
            image_build=replace(s.image_build, target=s.release_target),
        )
        for s in services
        if s.release_target and s.image and s.image_build
    ]
    return [*filter(has_local_image, services), *release_stages]


def _release_image_key(service: Service) -> str:
    return f"{service.name}.release"  # service names cannot contain a dot


def eligible_hosts(
    spec: ServiceSpec, hosts: Iterable[Host], facts: Mapping[str, Facts], published: Published
) -> tuple[str, ...]:
    """Return the reachable hosts that can run the service. `published` provides the volume placements."""
    return tuple(host.name for host in hosts if host.name in facts and is_eligible_host(spec, host, published.volume_hosts))


def check_image_arch(image: LocalImage, service: Service, architectures: Collection[str]) -> None:
    """Raise RefusedError if the image can run on none of the service's workers, which have these architectures."""
    if architectures and image.arch not in architectures:
        raise RefusedError(
            Refusal.ARCHITECTURE_MISMATCH,
            f"the image {image.local_name} of {service.name} is for {image.arch}, "
            f"but its workers are {' and '.join(sorted(architectures))}",
            f"rebuild it with docker build --platform linux/{docker_arch(min(architectures))}",
        )


def with_images(services: Services, images: Mapping[str, str]) -> Services:
    """Return the services with their images replaced. `images` is keyed by the names from `services_with_local_images`."""
    entries = (
        replace(s, image=images.get(s.name, s.image), release_image=images.get(_release_image_key(s), s.release_image))
        for s in services
    )
    return replace(services, entries=tuple(entries))


@dataclass(frozen=True, slots=True)
class ImageAssets:
    """A directory of assets in a service's image."""

    service: str
    image: str
    directory: str


def assets_to_extract(
    services: Services, hosts: Collection[Host], published: Published
) -> dict[str, tuple[ImageAssets, ...]]:
    """Return the assets to extract on each host, for the services whose version is about to change.

    This includes the assets of the running version, which a new worker may lack. New services are skipped, because no client
    has loaded one of their pages yet.
    """
    by_host: dict[str, tuple[ImageAssets, ...]] = {}
    for service in services:
        spec = service.spec()
        current, directory = published.services.get(service.name), spec.assets
        if not (directory and spec.image and current and current.image):
            continue
        old = ImageAssets(service.name, current.image, current.assets or directory)
        new = ImageAssets(service.name, spec.image, directory)
        if current.assets == directory and old == new:
            continue
        for host in hosts:
            if is_eligible_host(spec, host, published.volume_hosts):
                by_host[host.name] = (*by_host.get(host.name, ()), *dict.fromkeys((old, new)))
    return by_host
