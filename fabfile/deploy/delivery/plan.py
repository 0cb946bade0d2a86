"""Decide how the hosts get the images, sources and static files that they need and lack."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from nexus_agents.protocol.delivery import Artifact, Catalog, Need
from nexus_agents.protocol.images import WORKER_BUILD_TAG
from nexus_agents.protocol.versions import ServiceVersions

from ...common.errors import RefusedError
from ...common.formatting import format_bytes
from ...common.refusals import Refusal
from ...config.model.image import LocalImage, WorkerBuild
from ...config.model.resolved import ResolvedServices
from ...config.model.service import Published, desired_routes, desired_services
from .model import SourceUpload

# What this machine has of an artifact: an image in its Docker, a source in its cache, or the inputs of a build.
LocalOrigin = LocalImage | SourceUpload | WorkerBuild
_MAX_DIRECT_BYTES = 1 << 20  # 0.4 s at 20 Mbit/s, which is less than the round trips of a copy between hosts take
_MAX_REPEATED_IMAGE_BYTES = 8 << 20  # 3 s at 20 Mbit/s, about the time in which the hosts start and verify a copy


class Reason(Enum):
    """Why a host does not get a version."""

    ARCHITECTURE = "it was not built for the host's architecture"
    NO_ORIGIN = "neither a reachable host nor this machine has it"
    COPY_FAILED = "it could not be copied"


@dataclass(frozen=True, slots=True)
class Unavailable:
    """A need that is not met."""

    need: Need
    reason: Reason


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """The delivery of one artifact.

    Attributes:
        needs: Those of the hosts that lack it, the largest host first.
        holders: The hosts that claim to have it, in the order in which they are tried.
        builder: The worker whose build defines the digest, if none is published. It builds the image if it lacks it.
        is_required: Whether it belongs to the application that is deployed, so that a failure stops the deploy.
    """

    artifact: Artifact
    needs: tuple[Need, ...]
    holders: tuple[str, ...] = ()
    local: LocalOrigin | None = None
    builder: str = ""
    is_required: bool = False

    @property
    def targets(self) -> tuple[str, ...]:
        """The hosts that lack the artifact."""
        return tuple(dict.fromkeys(need.host for need in self.needs))

    @property
    def build(self) -> WorkerBuild | None:
        """The build that has to run on `builder`."""
        return self.local if isinstance(self.local, WorkerBuild) and self.builder in self.targets else None

    @property
    def is_direct(self) -> bool:
        """Whether so little has changed that an upload to every target is faster than a copy between them."""
        return isinstance(self.local, SourceUpload) and self.local.size * len(self.targets) <= _MAX_DIRECT_BYTES

    @property
    def queue(self) -> str:
        """Transfers with the same value run one at a time.

        A worker builds one image at once, and an image or a source reuses what the previous one has delivered.
        """
        if isinstance(self.local, LocalImage) and self.local.layers and self.is_required:
            return self.local.layers[0]
        return self.builder or self.artifact.kind

    @property
    def description(self) -> str:
        """The work as text: `IMAGE: build for arm64 on a1, copy to a2`."""
        local, targets = self.local, ", ".join(host for host in self.targets if host != self.builder)
        if self.build:
            buildx = ", install buildx there if it is missing" if self.build.needs_buildkit else ""
            copies = f", copy to {targets}" if targets else ""
            return f"{self.artifact.name}: build for {self.build.arch} on {self.builder}{buildx}{copies}"
        if self.is_required and isinstance(local, SourceUpload):
            return f"{local.service} {local.sha256[:12]}, {format_bytes(local.size)} of new files, to {targets}"
        if self.is_required and isinstance(local, LocalImage):
            upload = "from other hosts" if self.holders else f"missing layers, {format_bytes(local.size)} at most"
            return f"{local.local_name} ({upload}) to {targets}"
        return f"{self.artifact.title} to {targets}"


@dataclass(frozen=True, slots=True)
class DeliveryPlan:
    """The transfers to make, in order, and what cannot be provided.

    Attributes:
        second_copies: The needs of unreachable hosts for the application's artifacts that at most one reachable host gets.
        pull_retries: The hosts whose failed pulls are repeated, because the image or the login may exist by now.
    """

    transfers: tuple[Transfer, ...] = ()
    unavailable: tuple[Unavailable, ...] = ()
    second_copies: tuple[Need, ...] = ()
    pull_retries: tuple[str, ...] = ()

    @property
    def has_work(self) -> bool:
        """Whether any host gets an artifact."""
        return any(transfer.needs for transfer in self.transfers)

    @property
    def lines(self) -> list[str]:
        """One line for each artifact that a host gets."""
        return [f"+ {transfer.description}" for transfer in self.transfers if transfer.needs]

    def new_sources(self, host: str) -> list[SourceUpload]:
        """Return the application's sources and static files that the host gets."""
        origins = (transfer.local for transfer in self.transfers if transfer.is_required and host in transfer.targets)
        return [origin for origin in origins if isinstance(origin, SourceUpload)]


def is_small_change(sizes: Collection[int]) -> bool:
    """Return whether hosts that lack these compressed bytes of an image should each get an upload of their own."""
    return sum(sizes) - max(sizes) <= _MAX_REPEATED_IMAGE_BYTES


def catalog_of(published: Published, services: ResolvedServices | None = None) -> Catalog:
    """Return the versions of `services` once they are published, or else those of all published services."""
    return Catalog(
        desired=published.services if services is None else desired_services(services).services,
        versions=published.versions or ServiceVersions(active=tuple(published.services.values())),
        routes=published.routes if services is None else desired_routes(services).routes,
        volume_hosts=published.volume_hosts,
    )


def decide_transfers(
    needs: Mapping[Artifact, Sequence[Need]],
    holders: Mapping[Artifact, Sequence[str]],
    local: Mapping[Artifact, LocalOrigin],
    *,
    selected: Collection[str],
    required: Collection[Artifact],
    published_builds: Collection[str],
    members: Collection[Need],
) -> DeliveryPlan:
    """Plan a transfer for each artifact that a `selected` host lacks.

    Args:
        needs: Those of the reachable hosts, the largest host first.
        holders: The hosts that claim to have each artifact.
        required: The artifacts of the application that is deployed.
        members: The needs of the members of databases, including unreachable ones.

    Raises:
        RefusedError: No host that may build a database's image is reachable.
    """
    transfers, unavailable = [], list[Unavailable]()
    for artifact, own in needs.items():
        users = [need.host for need in own]
        is_verifiable = WORKER_BUILD_TAG not in artifact.build or artifact.digest
        transfer = Transfer(
            artifact=artifact,
            needs=tuple(need for need in own if need.host in selected and need.host not in holders[artifact]),
            # A build on a worker of 0.3.0 has no digest, so only the workers that run it are trusted with it.
            holders=tuple(host for host in holders[artifact] if is_verifiable or host in users),
            local=local.get(artifact),
            is_required=artifact in required and artifact in local,
        )
        is_obtainable = artifact.build in published_builds and transfer.holders
        if isinstance(transfer.local, WorkerBuild) and not is_obtainable:
            # Only the builder can provide a new build, or any worker could supply its own by claiming to have it.
            builder = _choose_builder(users, [need for need in members if need.artifact == artifact])
            transfers.append(replace(transfer, builder=builder, holders=(builder,)))
        elif transfer.needs and (transfer.local or transfer.holders):
            transfers.append(transfer)
        else:
            reason = Reason.NO_ORIGIN if artifact.build else Reason.ARCHITECTURE
            unavailable += (Unavailable(need, reason) for need in transfer.needs)
    return DeliveryPlan(tuple(transfers), tuple(unavailable))


def _choose_builder(users: Sequence[str], members: Sequence[Need]) -> str:
    """The builder chooses the code that gets a database's data, so it must be a host that has that data anyway."""
    trusted = [need.host for need in members] or users
    if builder := next((host for host in users if host in trusted), None):
        return builder
    message = f"the image of {members[0].service} must be built on a member's host, and none is reachable"
    raise RefusedError(Refusal.HOST_UNREACHABLE, message, f"start one of {', '.join(trusted)}")


def unavailable_warnings(entries: Collection[Unavailable]) -> Iterator[str]:
    """Yield a warning for each service and reason, and then one that names the applications to deploy again.

    Services that lack the same build, such as a database's proxy and members, share a warning.
    """
    builds = {(entry.need.service, entry.reason, entry.need.is_current): entry.need.artifact.build for entry in entries}
    groups: dict[tuple[str, Reason, bool], list[Need]] = {}
    for entry in entries:
        need = entry.need
        subject = builds[need.service, entry.reason, need.is_current] or need.service
        groups.setdefault((subject, entry.reason, need.is_current), []).append(need)
    for (_, reason, is_current), needs in groups.items():
        hosts, services = dict.fromkeys(need.host for need in needs), sorted({need.service for need in needs})
        version = "the current version" if is_current else "an earlier version, for a revert or a rollback,"
        yield f"{', '.join(hosts)} cannot get {version} of {', '.join(services)}: {reason.value}"
    if apps := sorted({entry.need.artifact.app for entry in entries if entry.need.is_current}):
        yield f"deploy {'this application' if len(apps) == 1 else 'these applications'} again: {', '.join(apps)}"
