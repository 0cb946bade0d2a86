"""Build an application: the final form of its services, and the origins of their artifacts."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY
from nexus_agents.protocol.spec import content_hash

from ...common.formatting import Reporter
from ...config.model.image import ResolvedImages
from ...config.model.resolved import ResolvedService, ResolvedServices, as_resolved
from ...config.model.secrets import Secrets
from ...config.model.service import Published, Service, Services
from ...config.services.shared_releases import shares_code
from ...session.context import Session
from ...session.facts.model import Facts
from ...session.state.operations import known_keys
from ...storage.postgres.server_scripts import with_server_scripts
from .build_sources import build_and_pack_sources
from .file_contents import with_published_digests, with_secret_digests
from .model import eligible_hosts, with_rolled_back_versions
from .registry_images import with_registry_architectures
from .resolve_images import resolve_service_images
from .source_variants import build_source_variants
from .tags import pin_tags, without_rejected_digests
from .variants import Variants, images_of


@dataclass(frozen=True, slots=True)
class ApplicationBuild:
    """What a deploy delivers and publishes. Only `build_application` creates one.

    Attributes:
        services: Their specs and routes are final, and have the digest of each artifact.
        images: Where each image comes from. Sources and static files are in this machine's cache, under their digests.
        unresolved_tags: The images of registries that no worker can look up until it has Docker.
    """

    services: ResolvedServices
    images: ResolvedImages = field(default_factory=ResolvedImages)
    unresolved_tags: frozenset[str] = frozenset()

    def with_build_digests(self, digests: Variants) -> ApplicationBuild:
        """Record the content digests of builds on workers, given by build and architecture. No revision changes."""

        def record(service: ResolvedService) -> ResolvedService:
            names = (name for by_arch in service.variants.values() for name in by_arch.values())
            own = {name: digests[name] for name in names if name in digests}
            return replace(service, build_digests={**service.build_digests, **own}) if own else service

        return replace(self, services=replace(self.services, entries=tuple(map(record, self.services))))


def build_application(
    session: Session,
    services: Services,
    facts: Mapping[str, Facts],
    published: Published,
    secrets: Secrets,
) -> ApplicationBuild:
    """Build the sources and images of services.yml, pin its tags, and apply the rollbacks. Changes no host.

    Args:
        services: With their databases expanded by `plan_databases`.

    Raises:
        NexusError: A build fails, or an image or a secret is not found.
    """
    packed = build_and_pack_sources(session.cluster, services, session.report)
    with_sources = build_source_variants(session.cluster, packed, facts, published, session.report)
    accepted = without_rejected_digests(published, services)
    with_images, images = resolve_service_images(session, with_sources, facts, accepted)
    for service in with_images:
        kept = accepted.services.get(service.name)
        if kept and kept != published.services[service.name] and kept.image == service.image:
            session.report(
                f"{service.name}: keeping the previous image, because the newer one was rejected; --pull retries the tag"
            )
    linked = _with_shared_builds(with_server_scripts(with_images, accepted))
    has_secrets = not session.cluster.deploy_key
    resolved = as_resolved(
        with_secret_digests(linked, secrets) if has_secrets else with_published_digests(linked, published)
    )
    logins = [key.login for key in known_keys(session.cluster).values()] if has_secrets else None
    final = with_rolled_back_versions(resolved, published, logins)
    build = ApplicationBuild(final, images, _find_unresolved_tags(session, final, facts, published))
    specs = (spec for spec in (*(published.needed or ()), *published.services.values()) if not spec.unverified)
    return build.with_build_digests({name: digests for spec in specs for name, digests in spec.build_digests.items()})


def _with_shared_builds(services: Services) -> Services:
    """Link the services that run different targets of one build, so that the primary reverts them together."""
    built = [service for service in services if service.image_build and not service.source]

    def link(service: Service) -> Service:
        tags = {str(other.image).rpartition(":")[2] for other in built if shares_code(service, other)}
        return replace(service, shared_build=content_hash(sorted(tags))[:32]) if len(tags) > 1 else service

    return replace(services, entries=tuple(map(link, services)))


def _find_unresolved_tags(
    session: Session, services: Services, facts: Mapping[str, Facts], published: Published
) -> frozenset[str]:
    with_docker = {name: fact for name, fact in facts.items() if fact.docker == "ready"}
    waiting = (s for s in services if not eligible_hosts(s, session.cluster.hosts, with_docker, published))
    return frozenset(image for s in waiting for image in images_of(s) if not image.startswith(f"{LOCAL_IMAGE_REGISTRY}/"))


def resolve_remaining_tags(
    session: Session, build: ApplicationBuild, facts: Mapping[str, Facts], docker_installs: Collection[str], report: Reporter
) -> ApplicationBuild:
    """Look up the `unresolved_tags` before publishing. Otherwise the next deploy would, and restart the services.

    Args:
        docker_installs: The hosts that have received Docker since `facts` were gathered.
    """
    if not (build.unresolved_tags and docker_installs):
        return build
    pinned, _ = pin_tags(session, build.services, facts, Published(), report, docker_installs)
    final = with_registry_architectures(session.reporting_to(report), pinned, facts, Published(), docker_installs)
    return replace(build, services=final, unresolved_tags=frozenset())
