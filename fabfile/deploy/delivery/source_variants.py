"""Build the sources that have `{arch}` in their path, once for each architecture of their workers.

As with images, a version has one name, and each worker stores its own build under that name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from nexus_agents.protocol.spec import content_hash

from ...common.errors import NexusError
from ...common.formatting import Reporter
from ...config.model.cluster import Cluster
from ...config.model.service import ARCH_PLACEHOLDER, Published, Service, Services
from ...session.facts.model import Facts
from .build_sources import SourcePacker
from .model import is_eligible_host
from .variants import Builds, host_architectures, name_version, published_variants


def build_source_variants(
    cluster: Cluster,
    services: Services,
    facts: Mapping[str, Facts],
    published: Published,
    report: Reporter,
) -> Services:
    """Return the services with the version, builds and architectures of each such source.

    Args:
        services: The result of `build_and_pack_sources`.

    Raises:
        InputError: A directory cannot be packed.
        NexusError: A build command failed.
    """
    if services.source is None:
        return services
    packer, entries = SourcePacker(cluster, services.source, report), list(services)
    known = published_variants(published)
    for index, service in enumerate(entries):
        if not service.has_source_variants:
            continue
        needed = _needed_architectures(service, cluster, facts, published)
        specs = (*published.services.values(), *(published.needed or ()))
        names = (spec.source_sha256 for spec in specs if spec.name == service.name)
        entries[index] = _build(service, needed, packer, {name: known[name] for name in names if name in known})
        if service.static:  # only now, because the build may generate the files
            version = packer.pack(service, "static", service.static)
            packer.raise_errors()
            entries[index] = replace(entries[index], static_sha256=version.sha256 if version else "")
    return replace(services, entries=tuple(entries))


def _needed_architectures(service: Service, cluster: Cluster, facts: Mapping[str, Facts], published: Published) -> set[str]:
    """Return the architectures of the service's workers, including unreachable ones, or else those of all hosts."""
    by_host = host_architectures(facts, published)
    eligible = (by_host.get(host.name) for host in cluster.hosts if is_eligible_host(service, host, published.volume_hosts))
    return set(filter(None, eligible)) or set(by_host.values())


def _build(service: Service, architectures: Collection[str], packer: SourcePacker, known: Mapping[str, Builds]) -> Service:
    builds = {}
    for arch in sorted(architectures):
        packer.build(tuple(word.replace(ARCH_PLACEHOLDER, arch) for word in service.source_build))
        if version := packer.pack(service, "source", str(service.source).replace(ARCH_PLACEHOLDER, arch), arch):
            builds[arch] = version.sha256
    packer.raise_errors()
    if not builds:
        raise NexusError(f"cannot build {service.name}: no host has a known architecture", "check the hosts: inv detect")
    name, all_builds = name_version(builds, known.items())
    # Never use a build's checksum: a worker of another architecture may have that name from a source without `{arch}`.
    name = name if name in known else content_hash(builds)
    return replace(service, source_sha256=name, variants={name: all_builds}, architectures=tuple(sorted(all_builds)))
