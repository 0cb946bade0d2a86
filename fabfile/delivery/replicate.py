"""Give hosts the published versions that they lack, without a checkout or a build.

Each image or source comes from this machine if it has it, and otherwise from another host, through this machine.
`downloads` verifies what a host provides before any other host receives it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Literal

from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY, WORKER_BUILD_TAG
from nexus_agents.protocol.spec import ServiceSpec

from ..artifacts import docker
from ..artifacts.binaries import cache_dir
from ..artifacts.image_export import export_image
from ..artifacts.source_store import SourceStore
from ..common.errors import HostError, MultipleErrors, NexusError
from ..common.formatting import format_bytes
from ..config.model.cluster import Host
from ..config.model.image import LocalImage
from ..config.model.service import Published, Services
from ..facts.model import Facts
from ..ssh.fleet import MAX_PARALLEL_UPLOADS, Fleet
from ..ssh.remote import Remote
from .downloads import download_source, remote_image
from .images import find_missing_images, upload_image
from .model import SourceUpload, has_content_digest, parse_local_image, sources_of
from .progress import ProgressListener, run_with_progress
from .replication_plan import (
    Artifact,
    Copy,
    Need,
    Reason,
    ReplicationPlan,
    Unavailable,
    decide_copies,
    list_needs,
    possible_origins,
)
from .sources import upload_source
from .variants import images_of

_MAX_UPLOADS = 2  # per copy; if a host also rejects it from a second origin, that host is the cause


def plan_replication(
    fleet: Fleet,
    specs: Collection[ServiceSpec],
    hosts: Collection[Host],
    facts: Mapping[str, Facts],
    published: Published,
) -> ReplicationPlan:
    """Plan how `hosts` get these published versions. Changes no host.

    Args:
        hosts: The hosts to supply. Those without `facts` are skipped, and those without Docker lack every image.
        facts: Those of all reachable hosts, each of which is a possible origin.
    """
    return _plan(fleet, list_needs(specs, fleet.cluster.hosts, facts, published, published.services), hosts, facts)


def plan_earlier_versions(
    fleet: Fleet, services: Services, hosts: Collection[Host], facts: Mapping[str, Facts], published: Published
) -> ReplicationPlan:
    """Like `plan_replication`, for the published versions of services that are being deployed.

    Their new labels select the hosts. The images and sources that the deploy itself uploads are omitted.
    """
    store = SourceStore(cache_dir(os.environ))
    desired = {service.name: service.spec() for service in services}
    images = {image for service in services for image in images_of(service)}
    sources = {source.path for source in sources_of(desired.values())}
    needs = list_needs(published.needed or (), fleet.cluster.hosts, facts, published, desired)
    uploaded = {
        artifact
        for artifact in {need.artifact for need in needs}
        if not artifact.build or artifact.name in images or (artifact.name in sources and store.manifest(artifact.build))
    }
    plan = _plan(fleet, [need for need in needs if need.artifact not in uploaded], hosts, facts)
    return replace(plan, unavailable=tuple(replace(entry, is_current=False) for entry in plan.unavailable))


def _plan(fleet: Fleet, needs: Sequence[Need], hosts: Collection[Host], facts: Mapping[str, Facts]) -> ReplicationPlan:
    """Observe what the hosts have. `needs` covers the whole cluster. Origins are only queried for what `hosts` lack."""
    names = {host.name for host in hosts}
    own = [need for need in needs if need.host in names]
    present = _find_present(fleet, {(need.artifact, need.host) for need in own}, facts)
    missing = [need for need in own if (need.artifact, need.host) not in present]
    origins = {a: possible_origins(a, facts, needs) for a in {need.artifact for need in missing} if a.build}
    present = _find_present(fleet, {(artifact, host) for artifact in origins for host in origins[artifact]}, facts)
    holders = {artifact: [host for host in origins[artifact] if (artifact, host) in present] for artifact in origins}
    store = SourceStore(cache_dir(os.environ))
    local = {*_find_local_images(origins), *(a for a in origins if a.kind != "image" and store.manifest(a.build))}
    return decide_copies(missing, holders, local)


def _find_present(
    fleet: Fleet, candidates: Collection[tuple[Artifact, str]], facts: Mapping[str, Facts]
) -> set[tuple[Artifact, str]]:
    """Return those of the (artifact, host) pairs in which the host has the artifact."""
    images: dict[str, list[str]] = {}
    for artifact, host in candidates:
        if artifact.kind == "image" and artifact.build:
            images.setdefault(host, []).append(artifact.name)
    missing = find_missing_images(fleet, images, facts)
    return {
        (a, host)
        for a, host in candidates
        if a.build and (a.name not in missing[host] if a.kind == "image" else a.name in facts[host].source_archives)
    }


def _find_local_images(artifacts: Iterable[Artifact]) -> dict[Artifact, LocalImage]:
    """Return the images that this machine's Docker still has, possibly without a tag."""
    # A manager supplies the names, which become tags on this machine.
    managed = (a for a in artifacts if a.kind == "image" and a.name.startswith(f"{LOCAL_IMAGE_REGISTRY}/"))
    images, found = [a for a in managed if WORKER_BUILD_TAG not in a.build], {}
    with suppress(NexusError):  # this machine may have no Docker
        for entry in docker.inspect_all_images() if images else ():
            with suppress(LookupError, TypeError, AttributeError):  # such as an image without layers
                image = parse_local_image("", entry)
                for artifact in images:
                    if has_content_digest(image, artifact.build) and image.arch == artifact.arch:
                        found[artifact] = replace(image, local_name=artifact.name, name=artifact.name)
    return found


def replicate(fleet: Fleet, plan: ReplicationPlan, progress: ProgressListener) -> tuple[Unavailable, ...]:
    """Make the plan's copies. The hosts that get images must have Docker by now.

    A failure is reported to `progress` and does not affect the other copies.

    Returns:
        The plan's unavailable versions, and those that could not be copied.
    """
    unavailable, lost = list(plan.unavailable), set[str]()
    for copy in plan.copies:
        failed = _make_copy(fleet, copy, progress, lost)
        unavailable += (need.unavailable(Reason.COPY_FAILED) for need in copy.needs if need.host in failed)
    if any(copy.artifact.kind != "image" for copy in plan.copies):
        with suppress(OSError):  # on a machine that only runs host commands, nothing else removes earlier downloads
            SourceStore(cache_dir(os.environ)).prune(time.time())
    return tuple(dict.fromkeys(unavailable))


def _make_copy(fleet: Fleet, copy: Copy, progress: ProgressListener, lost: set[str]) -> set[str]:
    """Try the origins in turn, and return the targets that still lack the artifact.

    Args:
        lost: The hosts that have become unreachable. They are skipped, and this function adds to them.
    """
    pending, uploads, title = set(copy.targets), 0, copy.artifact.title
    copy_to = _copy_image if copy.artifact.kind == "image" else _copy_source
    progress.wave(title, copy.targets)
    for origin in (*([None] if copy.is_local else []), *copy.origins):
        targets = [host for host in copy.targets if host in pending - lost]
        if not targets or uploads == _MAX_UPLOADS or origin in lost:
            continue
        try:
            copy_to(fleet, copy, origin, targets, progress)
            pending.difference_update(targets)
        except MultipleErrors as error:  # already reported for each target
            uploads += 1
            failed = {e.host for e in error.errors if isinstance(e, HostError)}
            pending.difference_update(set(targets) - failed)
            lost.update(host for host in failed if fleet[host].is_disconnected)
        except (NexusError, OSError) as error:
            reason = error.short_reason if isinstance(error, HostError) else str(error)
            progress.notice(origin or "local", f"cannot provide the {title}: {reason}")
            if origin and fleet[origin].is_disconnected:
                lost.add(origin)
    return pending


def _copy_image(fleet: Fleet, copy: Copy, origin: str | None, targets: Sequence[str], progress: ProgressListener) -> None:
    """Upload the image from a host, or else from the local Docker."""
    artifact = copy.artifact
    if origin:
        progress.step(origin, f"downloading the {artifact.title}")
        upload_image(fleet, *remote_image(fleet[origin], artifact.name, artifact.build), targets, progress)
    elif image := _find_local_images([artifact]).get(artifact):
        upload_image(fleet, image, partial(export_image, image), targets, progress)
    else:
        raise NexusError("it was removed from Docker")


def _copy_source(fleet: Fleet, copy: Copy, origin: str | None, targets: Sequence[str], progress: ProgressListener) -> None:
    """Download the source from a host, if one is given, and upload it."""
    artifact, store, need = copy.artifact, SourceStore(cache_dir(os.environ)), copy.needs[0]
    kind: Literal["source", "static"] = "static" if artifact.kind == "static" else "source"
    source = SourceUpload(need.service, artifact.name.partition("/")[2], kind=kind, variant=artifact.build, app=need.app)

    def work(remote: Remote) -> str:
        return f"{format_bytes(upload_source(remote, store, source, partial(progress.step, remote.host.name)))} uploaded"

    with store.locked():  # so that no other command prunes it
        if origin:
            progress.step(origin, f"downloading the {artifact.title}")
            download_source(fleet[origin], store, source)
        run_with_progress([fleet[host] for host in targets], work, progress, MAX_PARALLEL_UPLOADS)
