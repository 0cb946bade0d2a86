"""Find out which hosts have the artifacts that they need, and what this machine can provide."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from nexus_agents.protocol.delivery import Artifact, ArtifactKind, Need, list_needs
from nexus_agents.protocol.images import WORKER_BUILD_TAG
from nexus_agents.protocol.source_manifest import parse_record, split_records

from ...common.errors import NexusError
from ...config.model.image import LocalImage
from ...config.model.service import Published
from ...session.artifacts import docker
from ...session.artifacts.binaries import cache_dir
from ...session.artifacts.source_store import SourceStore
from ...session.context import Session
from ...session.facts.model import Facts
from .application_build import ApplicationBuild
from .images import find_missing_images
from .model import SourceUpload, describe_host, has_content_digest, parse_local_image
from .plan import DeliveryPlan, LocalOrigin, catalog_of, decide_transfers
from .variants import host_architectures, published_variants


def plan_delivery(
    session: Session,
    selected: Collection[str],
    facts: Mapping[str, Facts],
    published: Published,
    build: ApplicationBuild | None = None,
) -> DeliveryPlan:
    """Plan how the `selected` hosts get the current and earlier versions of services. Changes no host.

    Args:
        facts: Those of all reachable hosts, each of which is a possible origin.
        build: The application to deploy. None plans for all published services, without a checkout or a build.
    """
    all_needs = _list_code_needs(session, facts, published, build)
    needs = _group_by_artifact([need for need in all_needs if need.host in facts], facts)
    required = {need.artifact for need in all_needs if build and need.is_current}
    built = build.images.origins if build else {}
    local: dict[Artifact, LocalOrigin] = {a: built[a.build] for a in required if a.build in built}
    holders = _find_holders(session, {a: [need.host for need in own] for a, own in needs.items()}, facts)
    lacking = {a: {need.host for need in own if need.host in selected} - {*holders[a]} for a, own in needs.items()}
    missing = [artifact for artifact in needs if lacking[artifact] and artifact.build and artifact not in local]
    # A host that is no longer eligible may have the last copy.
    others = {a: [host for host in facts if a.arch in ("", facts[host].arch)] for a in missing if not holders[a]}
    holders |= _find_holders(session, others, facts)
    local.update(_find_local_images(artifact for artifact in missing if artifact.kind == ArtifactKind.IMAGE))
    for artifact in (artifact for artifact in missing if artifact.kind != ArtifactKind.IMAGE):
        if source := _find_local_source(artifact, [facts[host] for host in lacking[artifact]], published):
            local[artifact] = source
    builds = {build for by_arch in published_variants(published).values() for build in by_arch.values()}
    placed = {(service.name, service.member_host) for service in build.services} if build else set()
    members = [need for need in all_needs if (need.service, need.host) in placed]
    plan = decide_transfers(
        needs, holders, local, selected=selected, required=required, published_builds=builds, members=members
    )
    scarce = {artifact for artifact in required if len({need.host for need in needs.get(artifact, ())}) < 2}
    return replace(
        plan,
        second_copies=tuple(n for n in all_needs if n.artifact in scarce and n.host not in facts),
        pull_retries=tuple(host for host, fact in facts.items() if host in selected and fact.has_pull_backoff),
    )


def _list_code_needs(
    session: Session, facts: Mapping[str, Facts], published: Published, build: ApplicationBuild | None
) -> list[Need]:
    catalog = catalog_of(published, build.services if build else None)
    architectures = host_architectures(facts, published)
    hosts = {host.name: describe_host(host, architectures.get(host.name)) for host in session.cluster.hosts}
    needs = [need for need in list_needs(catalog, hosts) if need.artifact.kind != ArtifactKind.FILE]
    # Docker is only installed for a desired version.
    containers = [spec for spec in catalog.desired.values() if spec.image]
    with_docker = {host.name for host in session.cluster.hosts if any(not host.missing_labels(s.labels) for s in containers)}
    with_docker |= {name for name, fact in facts.items() if fact.docker == "ready"}

    def is_relevant(need: Need) -> bool:
        if not need.artifact.build:
            return build is None  # the deploy has made every variant that it can
        return need.is_current or need.artifact.kind != ArtifactKind.IMAGE or need.host in with_docker

    return list(filter(is_relevant, needs))


def _group_by_artifact(needs: Sequence[Need], facts: Mapping[str, Facts]) -> dict[Artifact, list[Need]]:
    groups: dict[Artifact, list[Need]] = {}
    for need in needs:
        # The key is replaced, so that the current version determines the position and the digest.
        groups[need.artifact] = [*groups.pop(need.artifact, ()), need]
    return {a: sorted(own, key=lambda need: -facts[need.host].memory_kb) for a, own in groups.items()}


def _find_holders(
    session: Session, candidates: Mapping[Artifact, Sequence[str]], facts: Mapping[str, Facts]
) -> dict[Artifact, list[str]]:
    """Return those of each artifact's candidates that have it. This takes one command per host."""
    images: dict[str, list[str]] = {}
    for artifact, hosts in candidates.items():
        for host in hosts if artifact.kind == ArtifactKind.IMAGE else ():
            images.setdefault(host, []).append(artifact.name)
    missing = find_missing_images(session, images, facts)

    def has(host: str, artifact: Artifact) -> bool:
        if artifact.kind == ArtifactKind.IMAGE:
            return artifact.name not in missing[host]
        return artifact.name in facts[host].source_archives

    return {a: [host for host in dict.fromkeys(hosts) if a.build and has(host, a)] for a, hosts in candidates.items()}


def _find_local_images(artifacts: Iterable[Artifact]) -> dict[Artifact, LocalImage]:
    """Return the images that this machine's Docker still has, possibly without a tag."""
    images, found = [artifact for artifact in artifacts if WORKER_BUILD_TAG not in artifact.build], {}
    with suppress(NexusError):  # this machine may have no Docker
        for entry in docker.inspect_all_images() if images else ():
            with suppress(LookupError, TypeError, AttributeError):  # such as an image without layers
                image = parse_local_image("", entry)
                for artifact in images:
                    if has_content_digest(image, artifact.build) and image.arch == artifact.arch:
                        found[artifact] = replace(image, local_name=artifact.name)
    return found


def _find_local_source(artifact: Artifact, targets: Sequence[Facts], published: Published) -> SourceUpload | None:
    """Return the source if the cache has it. Its size counts the files that are in no version that all targets have."""
    store, (service, _, version) = SourceStore(cache_dir(os.environ)), artifact.name.partition("/")
    if not (records := set(split_records(store.manifest(artifact.build)))):
        return None
    variants = published_variants(published)
    for path in frozenset.intersection(*(target.source_archives for target in targets)):
        owner, _, name = path.partition("/")
        if owner == service:
            records.difference_update(split_records(store.manifest(variants.get(name, {}).get(artifact.arch, name))))
    is_static, current = artifact.kind == ArtifactKind.STATIC, published.services.get(service)
    return SourceUpload(
        service,
        version,
        active_sha256=(current.static_sha256 if is_static else current.source_sha256) if current else "",
        size=sum({entry.sha256: entry.size for entry in map(parse_record, records)}.values()),
        kind="static" if is_static else "source",
        variant=artifact.build,
        app=artifact.app,
    )
