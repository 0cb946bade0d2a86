"""Build local images and resolve image tags to digests."""

from __future__ import annotations

import base64
import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import product

from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import HostError, NexusError, parsing_host_data
from ...common.formatting import Reporter
from ...config.model.cluster import Cluster, Host
from ...config.model.image import ImagePlan, LocalImage
from ...config.model.service import Published, Service, Services
from ...config.services.warnings import find_anonymous_volume_warnings
from ...console.activity import collapsed_output
from ...facts.model import Facts
from ...ssh.fleet import Fleet
from . import model

_TAG_LOOKUP_TIMEOUT = 40.0  # seconds per tag


def resolve_service_images(
    fleet: Fleet,
    services: Services,
    selected: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published | None,
    report: Reporter,
) -> tuple[Services, ImagePlan]:
    """Build local images and resolve mutable tags. Changes no host.

    Returns:
        The services with their final image references, and the plan for uploading local images.

    Raises:
        NexusError: An image cannot be built or is not found.
    """
    local = model.services_with_local_images(services)
    mutable = [service for service in services if model.has_mutable_tag(service)]
    images = _build_local_images(local, services, fleet.cluster, facts, published, report) if local else {}
    tags = _resolve_tags(fleet, mutable, facts, published, report) if mutable else {}
    specs = [replace(s.spec(), image=images[s.name].name) for s in local] + model.with_earlier_images(services, published)
    if not specs and not tags:
        return services, ImagePlan()
    summary = [f"{s.name}: local image {images[s.name].local_name} is {images[s.name].name}" for s in local]
    summary += [f"{s.name}: {s.image} is {tags[s.name].partition('@')[2]}" for s in mutable if "@" in tags[s.name]]
    uploads = _plan_uploads(fleet, specs, images.values(), selected, facts, published, report) if specs else ()
    for warning in find_anonymous_volume_warnings(services, {name: image.volumes for name, image in images.items()}):
        report(f"warning: {warning}")
    names = {name: image.name for name, image in images.items()}
    return model.with_images(services, {**names, **tags}), ImagePlan(tuple(summary), uploads)


def _build_local_images(
    local: Collection[Service],
    services: Services,
    cluster: Cluster,
    facts: Mapping[str, Facts],
    published: Published | None,
    report: Reporter,
) -> dict[str, LocalImage]:
    """Return the image of each service. An image that several services build in the same way is built once."""
    from ...artifacts import docker  # lazy: only needed for local images

    images: dict[str, LocalImage] = {}
    built: dict[str, LocalImage] = {}
    for service in local:
        names = model.eligible_hosts(service.spec(), cluster.hosts, facts, published)
        key = repr((service.image, service.image_build))
        if key not in built:
            reference = service.image or ""
            if service.image_build and services.source:
                report(f"{service.name}: building {reference}")
                arch = model.common_arch(names, facts)
                with collapsed_output(f"building {service.name}") as output:
                    docker.build_image(
                        service.image_build, services.source.parent, cluster.state, reference, arch, report, output
                    )
            try:
                built[key] = model.parse_local_image(reference, docker.inspect_image(reference))
            except (LookupError, TypeError, AttributeError) as error:
                raise NexusError(f"cannot parse the output of docker image inspect {reference}: {error!r}") from error
        model.check_image_arch(built[key], service, names, facts)
        images[service.name] = built[key]
    return images


def _plan_uploads(
    fleet: Fleet,
    specs: Collection[ServiceSpec],
    built: Collection[LocalImage],
    selected: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published | None,
    report: Reporter,
) -> tuple[tuple[LocalImage, tuple[str, ...]], ...]:
    """Return each local image of `specs` with the eligible hosts that lack it and have Docker, or get it in this deploy."""
    from .images import find_missing_images

    selected_names = {host.name for host in selected}
    required: dict[str, list[str]] = {}
    for spec in specs:
        for name in model.eligible_hosts(spec, fleet.cluster.hosts, facts, published):
            if spec.image and (facts[name].docker == "ready" or name in selected_names):
                required.setdefault(name, []).append(spec.image)
    missing = find_missing_images(fleet, required, facts)
    lacking = {
        spec.image: hosts
        for spec in specs
        if spec.image and (hosts := tuple(h for h in required if spec.image in missing[h]))
    }
    images = {image.name: image for image in built}
    images |= _find_earlier_images(lacking.keys() - images.keys())
    for name in sorted(lacking.keys() - images.keys()):
        report(
            f"warning: {', '.join(lacking[name])} cannot run an earlier version after a revert or rollback: this machine "
            f"does not have {name}; deploy from the machine that built it, or deploy a new version"
        )
    return tuple((images[name], hosts) for name, hosts in lacking.items() if name in images)


def _find_earlier_images(names: Collection[str]) -> dict[str, LocalImage]:
    """Return the images that the operator's Docker still has, by their names on the workers, which identify the content."""
    from ...artifacts import docker

    found = {}
    with suppress(NexusError):  # this machine may have no Docker
        for name, entry in product(names, docker.inspect_all_images() if names else ()):
            with suppress(LookupError, TypeError, AttributeError):  # such as an image without layers
                if (image := model.parse_local_image(name, entry)).name == name:
                    found[name] = image
    return found


def _resolve_tags(
    fleet: Fleet, mutable: Collection[Service], facts: Mapping[str, Facts], published: Published | None, report: Reporter
) -> dict[str, str]:
    """Return each service's image pinned to the tag's current digest, as resolved by an eligible worker."""
    resolved: dict[str, str] = {}
    lookups: dict[str, tuple[str, str]] = {}
    for service in mutable:
        image = service.image or ""
        workers = [
            n
            for n in model.eligible_hosts(service.spec(), fleet.cluster.hosts, facts, published)
            if facts[n].docker == "ready"
        ]
        if image not in lookups:
            lookups[image] = (
                _query_digest(fleet, workers[0], image) if workers else ("", "no eligible worker has Docker yet")
            )
        digest, reason = lookups[image]
        if digest:
            resolved[service.name] = model.pin_image(image, digest)
            continue
        pinned = model.published_pinned_image(published, service)
        if workers and not pinned:
            raise NexusError(
                f"{service.name}: cannot resolve {image} to a digest: {reason}",
                "if the registry requires a login, add it under registries in hosts.yml",
            )
        fallback = "keeping the deployed digest" if pinned else "each worker pulls the tag until the next deploy resolves it"
        report(f"warning: {service.name}: cannot resolve {image} to a digest ({reason}): {fallback}")
        resolved[service.name] = pinned or image
    return resolved


def _query_digest(fleet: Fleet, host: str, image: str) -> tuple[str, str]:
    """Return the tag's digest and an error message, one of which is empty. The login is sent over stdin."""
    from ...common.scripts import load_python_script

    script = f"{load_python_script('resolve_tags')}\nmain({[(image, _registry_auth(fleet.cluster, image))]!r})\n"
    try:
        result = fleet[host].run(["python3", "-I", "-"], [script.encode()], timeout=_TAG_LOOKUP_TIMEOUT, repeat=True)
        with parsing_host_data(host, f"the digest of {image}"):
            [[digest, reason]] = json.loads(result.stdout)
            return str(digest), str(reason)
    except HostError as error:
        return "", error.first_line


def _registry_auth(cluster: Cluster, image: str) -> str:
    """Return the X-Registry-Auth header for the image's registry, or "" if hosts.yml has no login for it."""
    from ...config.inventory.registries import docker_auth_key, image_registry
    from ...workspace.vault.store import Vault

    name = image_registry(image)
    registry, secrets = cluster.registries.get(name), Vault(cluster.state).load()
    if registry is None or secrets is None or secrets.services is None:
        return ""
    password = secrets.services.values[registry.password].value
    login = {"username": registry.username, "password": password, "serveraddress": docker_auth_key(name)}
    return base64.urlsafe_b64encode(json.dumps(login).encode()).decode()
