"""Choose start-first updates for web services whose volumes hold only uploads, and stop-first ones for schedulers."""

from __future__ import annotations

import re

from ..config.model.service import writes_data
from ..importers.model import ProjectDraft
from ..importers.mounts import set_mount_keys
from .backups import is_upload_volume
from .databases import REDIS, database_of_image
from .model import Application
from .repository import Repository

_SCHEDULER = re.compile(r"\bcelery\b.* (beat|-B|--beat)\b|\b(rqscheduler|clockwork|supercronic|crond?)\b|\bschedule:work\b")


def choose_update_order(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Set `update`. Start-first also needs the volumes' `writers`, and a database that is another service."""
    services, drafts = repository.parse(project), {draft.name: draft for draft in project.services}
    enabled = [service for service in services if not service.replicas.is_zero]
    for service in (
        s
        for s in enabled
        if not s.update and _SCHEDULER.search(" ".join((*(s.options.entrypoint or ()), *(s.command or ()))))
    ):
        drafts[service.name].keys["update"] = "stop-first"
        drafts[service.name].note_decision("update", "two schedulers would run each task twice")
    if not any(s.postgres or database_of_image(s.image or "") not in (None, REDIS) for s in enabled):
        return
    for service in (s for s in enabled if s.in_place and (s.all_routes or (s.port and s.image_build))):
        if not service.has_only_volume_constraints or "update" in drafts[service.name].keys:
            continue
        mounts = {n: mount for n, mount in enumerate(service.volumes) if writes_data(mount)}
        if not (mounts and all(is_upload_volume(mount.source, services, repository, app) for mount in mounts.values())):
            continue
        draft = drafts[service.name]
        draft.keys["update"] = "start-first"
        draft.note_decision("update", "two instances share the uploads during a deploy; unsafe for a database's files")
        for n, mount in mounts.items():
            # The conversion has already declared a volume with several writers.
            if not any(m.source == mount.source and writes_data(m) for s in services if s is not service for m in s.volumes):
                set_mount_keys(draft, n, writers=[service.name])
