"""Resolve the images of services, and plan how the workers get them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from nexus_agents.protocol.capacity import can_run_on
from nexus_agents.protocol.images import WORKER_BUILD_TAG
from nexus_agents.protocol.spec import ServiceSpec

from ..common.formatting import Reporter
from ..config.model.cluster import Host
from ..config.model.image import ImagePlan, WorkerImage
from ..config.model.service import Published, Service, Services
from ..config.services.keys.secrets import build_secret_names
from ..facts.model import Facts
from ..ssh.fleet import Fleet
from ..workspace.vault.store import Vault
from . import model
from .build_images import ImageBuilder
from .images import find_missing_images
from .registry_images import with_registry_architectures
from .tags import pin_tags
from .variants import published_variants, with_variants


def resolve_service_images(
    fleet: Fleet,
    services: Services,
    selected: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published,
    report: Reporter,
) -> tuple[Services, ImagePlan]:
    """Build local images and pin the tags of the others. Changes no host.

    Returns:
        The services with their final image references, and the plan for uploading local images.

    Raises:
        NexusError: An image cannot be built or is not found.
    """
    services, summary = pin_tags(fleet, services, facts, published, report)  # first, because it can fail and is fast
    services, plan = _resolve_local_images(fleet, services, selected, facts, published, report)
    plan = replace(plan, summary_lines=(*plan.summary_lines, *summary))
    return with_registry_architectures(fleet, services, facts, published, report), plan


def resolve_after_docker_install(
    fleet: Fleet, services: Services, facts: Mapping[str, Facts], docker_installs: Collection[str], report: Reporter
) -> Services:
    """Make the registry queries for which no worker had Docker during planning. Call it before publishing.

    Otherwise the next deploy would make them, and restart the services.

    Args:
        facts: The facts from before the installation.
    """
    if not docker_installs:
        return services
    services, _ = pin_tags(fleet, services, facts, Published(), report, docker_installs)
    return with_registry_architectures(fleet, services, facts, Published(), report, docker_installs)


def _resolve_local_images(
    fleet: Fleet,
    services: Services,
    selected: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published,
    report: Reporter,
) -> tuple[Services, ImagePlan]:
    local = model.services_with_local_images(services)
    if not local:
        return services, ImagePlan()
    cluster, selected_names = fleet.cluster, {host.name for host in selected}
    with_docker = {name: fact for name, fact in facts.items() if fact.docker == "ready" or name in selected_names}

    def workers(spec: ServiceSpec) -> tuple[str, ...]:
        return model.eligible_hosts(spec, cluster.hosts, with_docker, published)

    def architectures(service: Service) -> Collection[str]:
        """Without a reachable worker, keep the published architectures, so that the version stays the same."""
        current = published.services.get(service.name.partition(".")[0], service)
        return {arch for name in workers(service.spec()) if (arch := facts[name].arch)} or current.architectures

    directory = (services.source or cluster.source).parent
    stored = Vault(cluster.state).load() if any(map(build_secret_names, local)) else None
    builder = ImageBuilder(
        app=services.app,
        directory=directory,
        state=cluster.state,
        secrets=stored.app_values(services.app) if stored else {},
        report=report,
        variants=published_variants(published),
    )
    names = builder.resolve(local, {service.name: architectures(service) for service in local})
    required: dict[str, list[str]] = {}
    for spec in (replace(s.spec(), image=names[s.name]) for s in local):
        for host in workers(spec):
            if spec.image and can_run_on(builder.variants[spec.image], facts[host].arch):
                required.setdefault(host, []).append(spec.image)
    variants = {name: builder.variants[name] for name in names.values()}
    volumes = {
        s: builder.local[b].volumes for s, name in names.items() for b in variants[name].values() if b in builder.local
    }
    summary = tuple(_summarize(s, names[s.name], variants[names[s.name]]) for s in local)
    plan = replace(_plan_transfers(fleet, builder, required, facts, published), summary_lines=summary, volumes=volumes)
    return with_variants(model.with_images(services, names), variants), plan


def _summarize(service: Service, name: str, architectures: Collection[str]) -> str:
    suffix = f" for {' and '.join(sorted(architectures))}" if len(architectures) > 1 else ""
    return f"{service.name}: local image {service.image} is {name}{suffix}"


def _plan_transfers(
    fleet: Fleet,
    builder: ImageBuilder,
    required: Mapping[str, Collection[str]],
    facts: Mapping[str, Facts],
    published: Published,
) -> ImagePlan:
    """Decide where each host gets the images that it lacks. `required` has the image names of each host."""
    missing = find_missing_images(fleet, required, facts)
    users: dict[tuple[str, str], list[str]] = {}  # by image name and architecture; the largest host comes first
    for host in sorted(required, key=lambda name: -facts[name].memory_kb):
        for name in dict.fromkeys(required[host]):
            users.setdefault((name, str(facts[host].arch)), []).append(host)
    ids = {
        (name, arch): builder.variants[name].get(arch, name)
        for (name, arch), hosts in users.items()
        if any(name in missing[host] for host in hosts)
    }
    uploads, from_workers, deployed = [], [], published_variants(published)
    for (name, arch), build_id in ids.items():
        lacking = tuple(host for host in users[name, arch] if name in missing[host])
        # Only the builder can provide a new build, or any worker could supply its own by claiming to have it.
        origins = users[name, arch] if arch in deployed.get(name, ()) else users[name, arch][:1]
        holders = [host for host in origins if host not in lacking]
        if image := builder.local.get(build_id):
            uploads.append((replace(image, name=name), lacking))
        elif holders and WORKER_BUILD_TAG in build_id:
            from_workers.append(WorkerImage(name=name, build_id=build_id, origin=holders[0], build=None, copies=lacking))
        elif build := builder.deferred.get(build_id):
            from_workers.append(
                WorkerImage(name=name, build_id=build_id, origin=lacking[0], build=build, copies=lacking[1:])
            )
    return ImagePlan(uploads=tuple(uploads), from_workers=tuple(from_workers))
