"""Remove the sources, static files and managed images that no needed version of an application uses.

This is the last step of a deploy, so it never delays a new version. A failure is only reported: a later deploy retries.
Other applications may be uploading at the same time, so their sources and local images are never removed. Images from a
registry have no owner: they are removed once no application needs them, and can be pulled again.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import Retained
from nexus_agents.protocol.spec import ServiceSpec

from ...config.model.service import Published
from ...session.artifacts.binaries import cache_dir
from ...session.artifacts.source_store import SourceStore
from ...session.context import Session
from ...session.facts.model import Facts
from ...session.ssh.fleet import for_each_host
from ...session.ssh.host_call import call_for_lines
from ...session.ssh.remote import Remote
from .model import has_unneeded_sources, sources_of, stored_checksums
from .plan import DeliveryPlan
from .progress import ProgressListener
from .sources import pin_name, prepare_next_upload
from .variants import images_of


def has_leftovers(facts: Mapping[str, Facts], app: str, published: Published | None) -> bool:
    """Return whether a deploy without changes should prune: an instance may have outlasted the previous deploy."""
    needed = published.needed if published else None
    return needed is not None and any(has_unneeded_sources(fact.source_archives, needed, app) for fact in facts.values())


def prune_unused(
    session: Session,
    facts: Mapping[str, Facts],
    app: str,
    needed: Collection[ServiceSpec],
    delivered: DeliveryPlan,
    progress: ProgressListener,
) -> None:
    """Prune an application's versions from the reachable hosts and the operator's cache. The caller holds its lock.

    This includes the services that it no longer has, once their instances have stopped.

    Args:
        needed: The versions of all applications, read after publishing.
        delivered: What the hosts have received since their `facts` were gathered.
    """
    store = SourceStore(cache_dir(os.environ))
    retained = [f"{source.kind}/{source.path}" for source in sources_of(needed)]
    images = {image for spec in needed for image in images_of(spec)}

    def prune(remote: Remote) -> None:
        name, removed = remote.host.name, []
        received = delivered.new_sources(name)
        if received or has_unneeded_sources(facts[name].source_archives, needed, app, include_static=True):
            removed += call_for_lines(remote, calls.PRUNE_SOURCES, Retained(app, retained))
        if facts[name].docker == "ready" and remote.host.has_role("worker"):
            removed += call_for_lines(remote, calls.PRUNE_IMAGES, Retained(app, sorted(images)))
        for line in removed:
            progress.step(name, f"{line}: no longer needed")
        for source in received:
            prepare_next_upload(remote, store, source)

    for error in for_each_host([remote for remote in session if remote.host.name in facts], prune)[1]:
        progress.notice(error.host, f"old versions were not removed: {error.first_line}")
    _prune_cache(store, pin_name(session.cluster, app), [spec for spec in needed if spec.app == app], progress)


def _prune_cache(store: SourceStore, pin: str, needed: Collection[ServiceSpec], progress: ProgressListener) -> None:
    try:
        if store.directory.exists():
            store.pin(pin, stored_checksums(needed))
    except OSError as error:
        progress.notice("cluster", f"old versions were not removed: {error}")
