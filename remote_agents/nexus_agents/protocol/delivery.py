"""Decide which host needs which artifact, and define the messages with which hosts fetch what they lack.

The operator, the primary and `status` all use `list_needs`. It is also the access rule: a host
can obtain only what it needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from . import capacity, keys
from . import service_files as names
from .applications import DEFAULT_APP
from .codec import LENIENT, OPTIONAL, StrEnum, short_text, wire
from .images import LOCAL_IMAGE_REGISTRY, docker_auth_key, image_registry
from .network import ClusterHost
from .routes import Route
from .spec import ServiceSpec, content_hash
from .versions import VERSION_PREFIXES, ServiceVersions, parse_service_versions, with_current_settings
from .view import KvView

# Both are on the mesh address. They are privileged, so that an unprivileged service cannot listen in their place.
PEER_PORT = 874  # workers and load balancers serve images, sources and static files
FILE_PORT = 875  # managers serve secrets, project files, registry logins and certificates
# The keys and prefixes that `parse_catalog` needs.
CATALOG_INPUTS = (keys.DESIRED_SERVICES, keys.ROUTES, keys.VOLUMES, keys.LOGINS, *VERSION_PREFIXES)


class ArtifactKind(StrEnum):
    """What an artifact is. A FILE comes only from a manager, and the others come from peers or from a registry."""

    IMAGE = "image"
    SOURCE = "source"
    STATIC = "static"
    FILE = "file"


@dataclass(frozen=True, slots=True)
class Artifact:
    """One build of an image, a source or static files, or one service file. Services can share an image or a login.

    Attributes:
        name: Its name on the hosts: an image reference, `SERVICE/VERSION`, or a file's absolute path.
        build: The image ID, manifest checksum or `file_digest` that it must match. Empty if it was never built for `arch`.
            For an image from a registry, it is the application whose login pulls it.
        arch: Empty if all hosts have the same build.
        digest: For an image that a worker has built, its entry in `ServiceSpec.build_digests`.
        label: What a file is, for display: `secrets of web`.
    """

    kind: ArtifactKind
    name: str
    build: str
    arch: str = ""
    app: str = field(default=DEFAULT_APP, compare=False)
    service: str = field(default="", compare=False)
    digest: str = field(default="", compare=False, metadata=OPTIONAL)
    label: str = field(default="", compare=False, metadata=OPTIONAL)

    @property
    def id(self) -> str:
        """Hexadecimal digits that identify it in reports and requests. Equal artifacts have the same."""
        return content_hash([self.kind, self.name, self.build, self.arch])[:24]

    @property
    def is_from_registry(self) -> bool:
        """Whether it is an image that the host pulls. Only a standby needs one in advance."""
        return self.kind == ArtifactKind.IMAGE and not self.name.startswith(f"{LOCAL_IMAGE_REGISTRY}/")

    @property
    def is_for_worker(self) -> bool:
        """Whether a worker needs it to run the service. Static files and certificates are for load balancers."""
        return self.kind != ArtifactKind.STATIC and not self.name.startswith(f"{names.CERTIFICATES_DIR}/")

    @property
    def title(self) -> str:
        """A short name for display, such as `source of web 0123456789ab`."""
        if self.kind in (ArtifactKind.IMAGE, ArtifactKind.FILE):
            return self.label or f"{self.kind} {self.name}"
        service, _, version = self.name.partition("/")
        return f"{'source' if self.kind == ArtifactKind.SOURCE else 'static files'} of {service} {version[:12]}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """An artifact that a host must have for one service. Unless `is_current`, the desired version does not use it."""

    artifact: Artifact
    host: str
    service: str
    is_current: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class NeededArtifact:
    """An entry of `HostNeeds`. A file or an image from a registry has neither peers nor a ticket."""

    artifact: Artifact
    is_current: bool  # a version that should run now uses it; after a revert, that is the previous one
    since: float = 0.0  # Unix seconds at which the primary listed it
    peers: tuple[str, ...] = field(default=(), metadata=OPTIONAL)  # the other hosts that may provide and request it
    ticket: str = field(default="", repr=False, metadata=OPTIONAL)  # random; only this host and the peers know it


@dataclass(frozen=True, slots=True, kw_only=True)
class HostNeeds:
    """What a host must have, current versions first. The primary writes it to `keys.DELIVERY_NEEDS`."""

    epoch: int = 0  # of the primary that maintains it
    artifacts: tuple[NeededArtifact, ...] = ()
    managers: tuple[str, ...] = ()
    addresses: Mapping[str, str] = field(default_factory=dict)  # peer or manager -> its mesh address


class Cause(StrEnum):
    """Why a host lacks an artifact."""

    FETCHING = "fetching"
    UNCONFIRMED = "unconfirmed"  # its report does not mention the artifact
    NO_MANAGER = "no-manager"
    NO_ORIGIN = "no-origin"
    CORRUPT = "corrupt"
    DISK_FULL = "disk-full"
    NO_DOCKER = "no-docker"
    PULL_FAILED = "pull-failed"
    FAILED = "failed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Missing:
    """The state of an artifact that a host has looked for and not found."""

    cause: Cause = field(default=Cause.FAILED, metadata=LENIENT)
    detail: str = field(default="", metadata=wire(omit=True, lenient=True, clean=short_text))


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryReport:
    """What a host has of its `HostNeeds`, by `Artifact.id`. Its delivery agent writes it to `keys.DELIVERY_REPORTS`."""

    present: tuple[str, ...] = ()
    missing: Mapping[str, Missing] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Catalog:
    """The versions and routes whose artifacts must exist.

    Attributes:
        desired: The specs by name. Versions and routes of other services need nothing.
        volume_hosts: Volume -> the host that has its data.
        logins: The path of each registry login that exists -> its digest.
        standby_hosts: Volume -> the host that has its standby copy. Only the primary reads these.
    """

    desired: Mapping[str, ServiceSpec]
    versions: ServiceVersions = field(default_factory=ServiceVersions)
    routes: tuple[Route, ...] = ()
    volume_hosts: Mapping[str, str] = field(default_factory=dict)
    logins: Mapping[str, str] = field(default_factory=dict)
    standby_hosts: Mapping[str, str] = field(default_factory=dict)


def parse_catalog(values: KvView) -> Catalog | None:
    """Build the catalog from a view of CATALOG_INPUTS and of any standby records.

    Returns None if a spec is unreadable, or none was published.
    """
    desired, versions = values.get(keys.DESIRED_SERVICES), parse_service_versions(values)
    if desired is None or versions is None:
        return None
    table, standbys = values.get(keys.ROUTES), values.all(keys.STANDBY_RECORDS).values()
    return Catalog(
        desired=desired.services,
        versions=versions,
        routes=table.routes if table else (),
        volume_hosts={name: placement.host for name, placement in values.all(keys.VOLUMES).items() if placement.host},
        logins={f"{names.SERVICES_DIR}/{file}": digest for file, digest in values.all(keys.LOGINS).items() if digest},
        standby_hosts={volume: record.standby for record in standbys if record.standby for volume in record.volumes},
    )


def is_eligible(spec: ServiceSpec, name: str, host: ClusterHost, volume_hosts: Mapping[str, str]) -> bool:
    """Return whether the host is a worker that has the service's labels or stores one of its volumes."""
    has_labels = not capacity.missing_labels(spec.labels, name, host.labels)
    has_data = not spec.is_member and any(volume_hosts.get(volume.source) == name for volume in spec.volumes)
    return "worker" in host.roles and (has_labels or has_data)


def list_needs(catalog: Catalog, hosts: Mapping[str, ClusterHost]) -> list[Need]:
    """Return what the hosts need, whether they have it or not.

    The current versions come last, because load balancers order static files by the time of their arrival. An artifact
    of a current version has no `build` if it does not exist for the host's architecture.
    """
    needs: dict[tuple[str, str, Artifact], Need] = {}

    def add(name: str, artifacts: Iterable[Artifact], is_current: bool) -> None:
        for artifact in artifacts:
            if artifact.build or is_current:
                need = Need(artifact=artifact, host=name, service=artifact.service, is_current=is_current)
                needs[name, artifact.service, artifact] = need

    for spec, placements, is_current in _list_versions(catalog):
        is_vacant = any(placed.is_member and not placed.labels for placed in placements)  # no worker may have its secrets
        for name, host in hosts.items():
            if "loadbalancer" in host.roles:
                add(name, _static_files(spec), is_current)
            if not is_vacant and all(is_eligible(placed, name, host, catalog.volume_hosts) for placed in placements):
                add(name, worker_artifacts(spec, host.architecture or "", catalog.logins), is_current)
            elif is_eligible(catalog.desired[spec.name], name, host, catalog.volume_hosts):
                # A rollback keeps the current labels. Wider ones spread an earlier version's code, but not its secrets.
                add(name, _code(spec, host.architecture or ""), is_current)
    for name, host in hosts.items():
        if "loadbalancer" in host.roles:
            add(name, _certificates(catalog), True)
    return sorted(needs.values(), key=lambda need: need.is_current)


def list_standby_pulls(catalog: Catalog, hosts: Mapping[str, ClusterHost]) -> list[Need]:
    """Return the registry images that standbys need, so that a takeover does not depend on a registry."""
    needs = []
    for spec in catalog.desired.values():
        if not spec.image or spec.unverified:
            continue
        image = Artifact(ArtifactKind.IMAGE, spec.image, spec.app, app=spec.app, service=spec.name)
        standbys = {catalog.standby_hosts.get(volume.source, "") for volume in spec.volumes}
        for name in sorted(standbys & hosts.keys()):
            can_run = capacity.can_run_on(spec.architectures, hosts[name].architecture or "")
            if image.is_from_registry and can_run and is_eligible(spec, name, hosts[name], catalog.volume_hosts):
                needs.append(Need(artifact=image, host=name, service=spec.name, is_current=True))
    return needs


def list_stored_files(catalog: Catalog) -> set[Artifact]:
    """Return the files that Consul must store, even if no current host needs them."""
    files = (file for spec, _, _ in _list_versions(catalog) for file in _files(spec, catalog.logins))
    return {*files, *_certificates(catalog)}


def worker_artifacts(spec: ServiceSpec, arch: str, logins: Mapping[str, str]) -> list[Artifact]:
    """Return what a worker needs to run the version. If it cannot, return only the builds that do not exist."""
    files = _files(spec, logins) if capacity.can_run_on(spec.architectures, arch) else ()
    return [*files, *_code(spec, arch)]


def _list_versions(catalog: Catalog) -> Iterator[tuple[ServiceSpec, tuple[ServiceSpec, ...], bool]]:
    """Yield each version, the specs for all of which a worker must be eligible, and whether it is the desired one."""

    def is_trusted(spec: ServiceSpec) -> bool:
        # An unverified spec comes from a worker's disk, which could name the files of any version.
        return spec.name in catalog.desired and spec.app == catalog.desired[spec.name].app and not spec.unverified

    for spec in filter(is_trusted, catalog.versions.previous):
        current = catalog.desired[spec.name]
        yield with_current_settings(spec, current), (spec, current), False
        if spec.static_sha256:  # load balancers still serve these files to clients that have loaded an older page
            yield ServiceSpec(name=spec.name, revision="", app=spec.app, static_sha256=spec.static_sha256), (), False
    seen = {name: [spec] for name, spec in catalog.desired.items()}
    for assigned in filter(is_trusted, catalog.versions.active):
        if (spec := assigned.unassigned()) not in seen[spec.name]:
            seen[spec.name].append(spec)
            yield spec, (spec,), False
    for spec in filter(is_trusted, catalog.desired.values()):
        yield spec, (spec,), True


def _images(spec: ServiceSpec) -> list[str]:
    return [image for image in (spec.image, spec.release_image) if image]


def _static_files(spec: ServiceSpec) -> Iterator[Artifact]:
    if version := spec.static_sha256:
        yield Artifact(ArtifactKind.STATIC, f"{spec.name}/{version}", version, app=spec.app, service=spec.name)


def _code(spec: ServiceSpec, arch: str) -> list[Artifact]:
    def artifact(kind: ArtifactKind, name: str, version: str) -> Artifact:
        variants = spec.variants.get(version)
        build = variants.get(arch, "") if variants else version
        built_for = arch if variants or kind == ArtifactKind.IMAGE else ""
        digest = spec.build_digests.get(build, {}).get(arch, "")
        return Artifact(kind, name, build, built_for, app=spec.app, service=spec.name, digest=digest)

    local = (image for image in _images(spec) if image.startswith(f"{LOCAL_IMAGE_REGISTRY}/"))
    artifacts = [artifact(ArtifactKind.IMAGE, image, image) for image in local]
    if spec.source_sha256:
        artifacts.append(artifact(ArtifactKind.SOURCE, f"{spec.name}/{spec.source_sha256}", spec.source_sha256))
    unbuilt = [item for item in artifacts if not item.build]
    return artifacts if not unbuilt and capacity.can_run_on(spec.architectures, arch) else unbuilt


def _file(spec: ServiceSpec, path: str, digest: str, label: str) -> Artifact:
    return Artifact(ArtifactKind.FILE, path, digest, app=spec.app, service=spec.name, label=label)


def _files(spec: ServiceSpec, logins: Mapping[str, str]) -> Iterator[Artifact]:
    directory = f"{names.SERVICES_DIR}/{spec.app}"
    if digest := spec.secrets_digest:
        yield _file(spec, f"{directory}/{names.secrets_name(spec.name, digest)}", digest, f"secrets of {spec.name}")
    for file in spec.files:
        path = f"{directory}/{names.project_file_name(spec.name, file.sha256)}"
        yield _file(spec, path, file.sha256[: names.DIGEST_LENGTH], f"{file.source} of {spec.name}")
    for registry in map(image_registry, _images(spec)):
        if (path := f"{directory}/{names.login_name(docker_auth_key(registry))}") in logins:
            yield _file(spec, path, logins[path], f"login for {registry}")


def _certificates(catalog: Catalog) -> Iterator[Artifact]:
    for route in catalog.routes:
        if route.custom_certificate and (spec := catalog.desired.get(route.service)):
            path = f"{names.CERTIFICATES_DIR}/{spec.app}/{names.certificate_name(route.domain, route.custom_certificate)}"
            yield _file(spec, path, route.custom_certificate, f"certificate of {route.domain}")
