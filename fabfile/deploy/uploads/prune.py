"""Remove the sources, static files and managed images that no needed version uses.

This is the last step of a deploy, so it never delays a new version. A failure is only reported: a later deploy retries.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence

from nexus_agents.protocol.spec import ServiceSpec

from ...artifacts.binaries import cache_dir
from ...artifacts.source_store import SourceStore
from ...common.errors import HostError, LockBusyError
from ...common.scripts import load_shell_script
from ...consul_client.lock import cluster_lock
from ...ssh.fleet import Fleet, for_each_host
from ...ssh.remote import Remote
from ...workspace.state import StateDirectory
from ..plan.planner import DeployPlan
from ..progress import ProgressListener
from ..retention import needed_specs
from .images import prune_images
from .model import has_unneeded_sources, sources_of, stored_checksums
from .sources import prepare_next_upload

_PRUNE_TIMEOUT = 600.0  # seconds to remove one large version from a slow disk


def prune_unused(
    fleet: Fleet, plan: DeployPlan, needed_before: Collection[ServiceSpec] | None, progress: ProgressListener
) -> None:
    """Prune the plan's hosts and the operator's cache. `needed_before` is the result of `needed_specs` during planning."""
    if plan.has_changes:
        hosts = [name for name in plan.host_plans if _has_sources(plan, name) or _may_have_old_images(plan, name)]
    elif needed_before is None:
        return
    else:  # an instance may still have been stopping at the end of the last deploy
        hosts = [name for name in plan.host_plans if has_unneeded_sources(plan.facts[name].source_archives, needed_before)]
    try:
        needed = _prune_hosts(fleet, plan, hosts, progress) if hosts else needed_before
        store, cluster_id = SourceStore(cache_dir(os.environ)), StateDirectory(plan.cluster.state).cluster_id
        if needed is not None and cluster_id and store.directory.exists():
            specs = (*needed, *(service.spec() for service in plan.services))
            store.pin(cluster_id, stored_checksums(specs))
    except (HostError, LockBusyError, OSError) as error:
        progress.notice("cluster", f"old versions were not removed: {error}")


def _has_sources(plan: DeployPlan, host: str) -> bool:
    return bool(plan.facts[host].source_archives) or host in plan.source_uploads


def _may_have_old_images(plan: DeployPlan, host: str) -> bool:
    return bool(plan.service_changes) and plan.facts[host].docker == "ready" and plan.cluster.host(host).has_role("worker")


def _prune_hosts(
    fleet: Fleet, plan: DeployPlan, hosts: Sequence[str], progress: ProgressListener
) -> Collection[ServiceSpec] | None:
    """Prune the hosts, and return the versions that were retained."""
    managers, store = fleet.select(plan.reachable_managers()), SourceStore(cache_dir(os.environ))
    # Without the lock, this could remove what another deploy has uploaded but not yet published.
    with cluster_lock(managers, "remove old versions"):
        if (needed := needed_specs(managers)) is None:
            return None
        retained = [f"{source.kind}/{source.path}" for source in sources_of(needed)]
        images = {image for spec in needed for image in (spec.image, spec.release_image) if image}

        def prune(remote: Remote) -> None:
            name, removed = remote.host.name, []
            if _has_sources(plan, name):
                result = remote.run_script(load_shell_script("prune-sources"), "", *retained, timeout=_PRUNE_TIMEOUT)
                removed = result.stdout.decode("utf-8", "replace").splitlines()
            for source in plan.source_uploads.get(name, ()):
                if not source.is_fallback:
                    prepare_next_upload(remote, store, source)
            if _may_have_old_images(plan, name):
                removed += prune_images(remote, images)
            for line in removed:
                progress.step(name, f"{line}: no longer needed")

        for error in for_each_host([fleet[name] for name in hosts], prune)[1]:
            progress.notice(error.host, f"old versions were not removed: {error.first_line}")
    return needed
