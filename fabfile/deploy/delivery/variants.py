"""Combine the builds for several architectures into one version.

An image has one name on all workers, and each worker has the build for its own architecture under that name, as with a
manifest list. Agents therefore need not know about variants. The spec records which builds the name stands for.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from nexus_agents.protocol.spec import ServiceSpec, content_hash

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.model.service import Published, Service, Services
from ...session.facts.model import Facts

Builds = Mapping[str, str]  # architecture -> the ID of its build, which ends in a digest
Variants = Mapping[str, Builds]  # by the name that the builds have on the workers


def published_variants(published: Published) -> dict[str, Builds]:
    """Return the builds of every image in use, those of the desired versions first."""
    known: dict[str, Builds] = {}
    for spec in (*published.services.values(), *(published.needed or ())):
        for name in () if spec.unverified else (*images_of(spec), *spec.variants):
            known[name] = {**spec.variants.get(name, {}), **known.get(name, {})}
    return known


def preferred_variants(published: Published) -> dict[str, Builds]:
    """Return `published_variants` in the order in which a deploy chooses among builds of the same files.

    A version that was rolled back comes first, because the rollback lasts only while a deploy arrives at that version.
    A database cannot be rolled back, so it returns to its previous image if a new one has failed.
    """
    specs, rollouts = published.services.values(), published.versions.rollouts if published.versions else {}
    failed = (rollouts.get(spec.name) for spec in specs if spec.group)
    first = (
        *(spec.rolled_back_from.image for spec in specs if spec.rolled_back_from),
        *(rollout.previous.image for rollout in failed if rollout and rollout.has_failed and rollout.previous),
    )
    return {name: {} for name in first if name} | published_variants(published)


def host_architectures(facts: Mapping[str, Facts], published: Published) -> dict[str, str]:
    """Return the known architectures by host, including those of unreachable hosts."""
    hosts = published.hosts.hosts if published.hosts else {}
    known = {name: host.architecture for name, host in hosts.items() if host.architecture}
    return known | {name: fact.arch for name, fact in facts.items() if fact.arch}


def images_of(spec: ServiceSpec) -> list[str]:
    """Return the images of the instances and of the release command."""
    return [image for image in (spec.image, spec.release_image) if image]


def name_version(builds: Builds, known: Iterable[tuple[str, Builds]]) -> tuple[str, Builds]:
    """Return the name under which workers store these builds, and all builds of that name.

    A known name is reused if it agrees on the architectures that both have. Adding or losing the only host of an
    architecture then creates no new version.
    """
    for name, earlier in known:
        shared = builds.keys() & earlier.keys()
        if all(builds[arch] == earlier[arch] for arch in shared) if shared else name in builds.values():
            return name, {**earlier, **builds}
    first, *others = builds.values()
    if not others:
        return first, builds
    repository, colon, _ = first.rpartition(":")
    return (f"{repository}:{content_hash(builds)[:32]}" if colon else content_hash(builds)), builds


def with_variants[S: Services](services: S, variants: Variants) -> S:
    """Record the builds of each service's images, and limit it to the architectures that all of them have.

    An image without builds sets no limit.

    Raises:
        RefusedError: The parts of a service have no architecture in common.
    """
    return replace(services, entries=tuple(_with_own_variants(service, variants) for service in services))


def _with_own_variants(service: Service, variants: Variants) -> Service:
    own = {image: variants[image] for image in images_of(service) if image in variants}
    if not own:
        return service
    limits = [set(limit) for limit in (service.architectures, *own.values()) if limit]
    common = set.intersection(*limits) if limits else set()
    if limits and not common:
        found = "; ".join(f"{image} is for {', '.join(sorted(builds))}" for image, builds in own.items() if builds)
        raise RefusedError(
            Refusal.ARCHITECTURE_MISMATCH,
            f"no architecture can run all parts of {service.name}: {found}",
            "its image, release_image and source need an architecture in common",
        )
    return replace(service, architectures=tuple(sorted(common)), variants={**service.variants, **own})
