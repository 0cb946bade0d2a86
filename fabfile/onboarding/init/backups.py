"""Choose how each named volume of a new services.yml is backed up."""

from __future__ import annotations

from ..importers.model import ProjectDraft
from ..importers.mounts import set_mount_keys
from .databases import POSTGRES, REDIS, database_of_image
from .model import Application
from .repository import Repository
from .volume_contents import is_upload_volume

LOCAL_KEEP = "3d"  # covers a weekend; not longer, because each hourly dump can take its full size in the repository
_REDIS_COMMENT = "not backed up; set backup: {every: 1d, keep: 14d} on the volume (a short stop), or false for a cache"


def schedule_backups(
    repository: Repository, project: ProjectDraft, app: Application, *, can_back_up: bool, is_local: bool
) -> None:
    """Set a `backup` policy on one mount of each named volume that can be backed up.

    Notes in `app` list the services that a backup stops, and the volumes that get no backup.

    Args:
        can_back_up: Whether the cluster has a backup repository.
        is_local: Whether that repository is on the cluster's only server. Its limited space is reserved for PostgreSQL.
    """
    services = repository.parse(project)
    drafts = {draft.name: draft for draft in project.services}
    enabled = [service for service in services if not service.replicas.is_zero]
    unprotected, stopped = [], []
    for volume in dict.fromkeys(mount.source for service in enabled for mount in service.volumes if mount.is_named):
        users = [service for service in enabled if any(mount.source == volume for mount in service.volumes)]
        owner = min(users, key=lambda service: database_of_image(service.image or "") is None)
        n, mount = next((n, mount) for n, mount in enumerate(owner.volumes) if mount.source == volume)
        draft = drafts[owner.name]
        database = database_of_image(owner.image or "")
        if not can_back_up or mount.shared or owner.replicas.all or (is_local and database is not POSTGRES):
            unprotected.append(volume)
            continue
        has_snapshots = volume in services.standby_volumes
        if database is REDIS and not (owner.backup or has_snapshots):  # often a cache, which does not justify an outage
            draft.note_decision("volumes", _REDIS_COMMENT)
            unprotected.append(volume)
            continue
        app.has_backups = True
        if owner.postgres and not is_local:  # a deploy schedules its dumps
            continue
        policy: dict[str, object] = {"every": "1h", "keep": LOCAL_KEEP if is_local else "14d"}
        if has_snapshots and not services.dump_service(volume):
            policy["every"] = "10m"  # snapshots stop no service, and keep uploads nearly in step with the database
        elif is_upload_volume(volume, services, repository, app):
            policy["live"] = True
        elif not services.dump_service(volume):
            policy["every"] = "1d"
            stopped += [service.name for service in users]
        draft.keys.setdefault("volumes", [f"{volume}:{mount.target}"])  # the default of a `postgres` entry
        set_mount_keys(draft, n, backup=policy)
    if names := ", ".join(dict.fromkeys(stopped)):
        note = f"a daily backup stops {names} for a few seconds; the first runs just after the deploy"
        app.notes.append(note)
        app.comments.append(note)
    if unprotected:
        advice = "see" if can_back_up and not is_local else "add a repository, such as a bucket:"
        app.notes.append(f"volumes without a backup: {', '.join(unprotected)}; {advice} docs/guides/backups.md")
