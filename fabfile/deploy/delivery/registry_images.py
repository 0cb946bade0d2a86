"""Query registries for the digests and architectures of images, through a worker's Docker."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import get_args

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import Lookup, RegistryImage
from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY, docker_auth_key, image_registry

from ...common.errors import HostError
from ...config.model.cluster import Arch, Cluster
from ...config.model.image import host_arch
from ...config.model.service import Published, Services
from ...session.context import Session
from ...session.facts.model import Facts
from ...session.ssh.host_call import call
from ...session.workspace.vault.store import Vault
from . import model
from .model import is_eligible_host
from .variants import host_architectures, images_of, with_variants

DIGEST = re.compile(r"sha256:[0-9a-f]{64}")


def with_registry_architectures[S: Services](
    session: Session,
    services: S,
    facts: Mapping[str, Facts],
    published: Published,
    docker_installs: Collection[str] = (),
) -> S:
    """Limit the services whose workers differ in architecture to the architectures of their registry images.

    The result is recorded in the spec even if the query fails, so each image is queried once.

    Args:
        docker_installs: The hosts that have received Docker since the probe.
    """
    specs = (*(published.needed or ()), *published.services.values(), *services)
    pulled = {image for s in services for image in images_of(s) if not image.startswith(f"{LOCAL_IMAGE_REGISTRY}/")}
    known = {image: builds for spec in specs for image, builds in spec.variants.items() if image in pulled}
    arches = host_architectures(facts, published)
    for service in (s for s in services if s.image):
        hosts = model.eligible_hosts(service, session.cluster.hosts, facts, published)
        ready = [name for name in hosts if facts[name].docker == "ready" or name in docker_installs]
        workers = (host.name for host in session.cluster.hosts if is_eligible_host(service, host, published.volume_hosts))
        if not ready or len({arches[name] for name in workers if name in arches}) < 2:
            continue
        for image in sorted(pulled.intersection(images_of(service)) - known.keys()):
            lookup = query_registry(session, ready[0], image)
            known[image] = dict.fromkeys(lookup.architectures, "")
            if not lookup.architectures:
                session.report(
                    f"warning: {service.name}: cannot determine the architectures of {image} "
                    f"({lookup.error or 'the registry lists none'}); if it lacks one, select its workers with labels"
                )
    return with_variants(services, known) if known else services


def query_registry(session: Session, host: str, image: str) -> Lookup:
    """Look up an image from a worker. The login is sent over stdin."""
    request = RegistryImage(image, _registry_auth(session.cluster, image))
    try:
        lookup = call(session[host], calls.RESOLVE_TAG, request)
    except HostError as error:
        return Lookup(error=error.first_line)
    return replace(lookup, architectures=tuple(sorted({*map(host_arch, lookup.architectures)} & {*get_args(Arch)})))


def _registry_auth(cluster: Cluster, image: str) -> str:
    """Return the X-Registry-Auth header for the image's registry, or "" if hosts.yml has no login for it."""
    name = image_registry(image)
    registry, secrets = cluster.registries.get(name), Vault(cluster.state).load()
    if registry is None or secrets is None or secrets.services is None:
        return ""
    password = secrets.services.values[registry.password].value
    login = {"username": registry.username, "password": password, "serveraddress": docker_auth_key(name)}
    return base64.urlsafe_b64encode(json.dumps(login).encode()).decode()
