"""Choose the update order: start-first for web services with only uploads and SQLite, stop-first for schedulers."""

from __future__ import annotations

import re

from nexus_agents.protocol.spec import writes_data

from ..importers.model import ProjectDraft
from ..importers.mounts import set_mount_keys
from .databases import REDIS, database_of_image
from .model import Application
from .repository import Repository
from .volume_contents import is_sqlite_volume, is_upload_volume

_SCHEDULER = re.compile(
    r"(?<![a-z])((celery)?beat|(rq)?scheduler|clock(work)?|supercronic|crond?|schedule:work)(?![a-z])|\bcelery\b.* -B\b"
)


def choose_update_order(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Set `update` on the services for which the default order is unsuitable.

    A scheduler gets stop-first. A web service gets start-first if its volumes hold only uploads and SQLite, whose locks
    make two processes on one host safe. The project's database must be known, or it could be among the uploads. Start-first
    also requires `writers` on those volumes, so this function sets it.
    """
    services = repository.parse(project)
    drafts = {draft.name: draft for draft in project.services}
    enabled = [service for service in services if not service.replicas.is_zero]
    for service in enabled:
        # The name of a web service says what it serves, not what it runs.
        name = "" if service.all_routes else service.name
        description = " ".join((name, *(service.options.entrypoint or ()), *(service.command or ())))
        if not (service.update or service.is_job) and _SCHEDULER.search(description):
            drafts[service.name].keys["update"] = "stop-first"
            drafts[service.name].note_decision("update", "two schedulers would run each task twice")
    volumes = {mount.source for service in enabled for mount in service.volumes if mount.is_named}
    with_sqlite = {volume for volume in volumes if is_sqlite_volume(volume, services, repository, app)}
    if not with_sqlite and not any(s.postgres or database_of_image(s.image or "") not in (None, REDIS) for s in enabled):
        return
    for service in (s for s in enabled if s.in_place and (s.all_routes or (s.port and s.image_build))):
        if not service.has_only_volume_constraints or "update" in drafts[service.name].keys:
            continue
        mounts = {n: mount for n, mount in enumerate(service.volumes) if writes_data(mount)}
        others = {mount.source for mount in mounts.values()} - with_sqlite
        if not (mounts and all(is_upload_volume(volume, services, repository, app) for volume in others)):
            continue
        draft = drafts[service.name]
        draft.keys["update"] = "start-first"
        draft.note_decision("update", "two instances share the volumes during a deploy; safe only for uploads and SQLite")
        for n, mount in mounts.items():
            # If another service also writes to the volume, the conversion has already set `writers`.
            if not any(m.source == mount.source and writes_data(m) for s in services if s is not service for m in s.volumes):
                set_mount_keys(draft, n, writers=[service.name])
