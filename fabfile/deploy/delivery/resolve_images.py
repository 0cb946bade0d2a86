"""Resolve the images of services: build the local ones, and pin the tags of the others."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import replace

from nexus_agents.protocol.call_messages import Lookup

from ...config.model.image import ResolvedImages
from ...config.model.service import Published, Service, Services
from ...config.services.keys.secrets import build_secret_names
from ...session.context import Session
from ...session.facts.model import Facts
from ...session.workspace.vault.store import Vault
from . import model
from .base_images import BasePuller
from .build_images import ImageBuilder
from .images import find_missing_images
from .registry_images import query_registry, with_registry_architectures
from .tags import pin_tags
from .variants import preferred_variants, with_variants


def resolve_service_images(
    session: Session, services: Services, facts: Mapping[str, Facts], published: Published
) -> tuple[Services, ResolvedImages]:
    """Build local images and pin the tags of the others. Changes no host.

    Returns:
        The services with their final image references, and the origins of the local images.

    Raises:
        NexusError: An image cannot be built or is not found.
    """
    pinned, summary = pin_tags(session, services, facts, published, session.report)  # first, because it can fail and is fast
    built, images = _resolve_local_images(session, pinned, facts, published)
    images = replace(images, summary_lines=(*images.summary_lines, *summary))
    return with_registry_architectures(session, built, facts, published), images


def _resolve_local_images(
    session: Session, services: Services, facts: Mapping[str, Facts], published: Published
) -> tuple[Services, ResolvedImages]:
    local = model.services_with_local_images(services)
    if not local:
        return services, ResolvedImages()
    cluster = session.cluster

    def architectures(service: Service) -> Collection[str]:
        """Without a reachable worker, keep the published architectures, so that the version stays the same."""
        current = published.services.get(service.name.partition(".")[0], service)
        workers = model.eligible_hosts(service, cluster.hosts, facts, published)
        return {arch for name in workers if (arch := facts[name].arch)} or current.architectures

    def is_lost(service: Service, image: str, arch: str) -> bool:
        """While all of its workers are unreachable, they are assumed to have it."""
        hosts = {name: fact for name, fact in facts.items() if fact.arch == arch}
        if not model.eligible_hosts(service, cluster.hosts, hosts, published):
            return False
        return all(find_missing_images(session, dict.fromkeys(hosts, (image,)), facts).values())

    def query(tag: str) -> Lookup:
        workers = [host.name for host in cluster.hosts_with_role("worker") if host.name in facts]
        ready = next((name for name in workers if facts[name].docker == "ready"), None)
        return query_registry(session, ready, tag) if ready else Lookup(error="no reachable worker has Docker")

    own = {model.image_repository(service.image or "") for service in local}
    puller = BasePuller(at=services.pulled_at, own=own, query=query, report=session.report) if services.pulled_at else None
    recorded = record.builds if (record := published.records.get(services.app)) else {}
    directory = (services.source or cluster.source).parent
    stored = Vault(cluster.state).load() if any(map(build_secret_names, local)) else None
    builder = ImageBuilder(
        app=services.app,
        directory=directory,
        state=cluster.state,
        secrets=os.environ if cluster.deploy_key else stored.app_values(services.app) if stored else {},
        report=session.report,
        variants=preferred_variants(published),
        inputs={build: own for build, own in recorded.items() if cluster.deploy_key or not own.is_unverified},
        is_lost=is_lost,
        puller=puller,
    )
    names = builder.resolve(local, {service.name: architectures(service) for service in local})
    variants = {name: builder.variants[name] for name in names.values()}
    volumes = {
        s: builder.local[b].volumes for s, name in names.items() for b in variants[name].values() if b in builder.local
    }
    summary = tuple(_summarize(s, names[s.name], variants[names[s.name]]) for s in local if not s.is_member)
    if puller:
        summary += tuple(f"the base image {tag} is {digest}" for tag, digest in sorted(puller.digests.items()) if digest)
    in_use = {build for builds in builder.variants.values() for build in builds.values()}
    inputs = {build: own for build, own in builder.inputs.items() if build in in_use}
    images = ResolvedImages(summary, {**builder.deferred, **builder.local}, volumes, inputs)
    return with_variants(model.with_images(services, names), variants), images


def _summarize(service: Service, name: str, architectures: Collection[str]) -> str:
    suffix = f" for {' and '.join(sorted(architectures))}" if len(architectures) > 1 else ""
    if service.group and service.image_build:
        return f"{service.name}: {service.image_build.args['BASE']} with Patroni, built on a worker{suffix}"
    return f"{service.name}: local image {service.image} is {name}{suffix}"
