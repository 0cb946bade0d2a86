"""Choose how each named volume of a new services.yml is backed up."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from contextlib import suppress

from ...common.errors import InputError
from ...config.model.service import Service, Services
from ...config.services.keys.image import database_data_directory
from ..importers.model import ProjectDraft
from ..importers.mounts import set_mount_keys
from .code import DJANGO_SETTINGS
from .databases import POSTGRES, REDIS, database_of_image
from .model import Application
from .repository import Repository
from .storage import DATA_DIRECTORY, UPLOAD_PATH, find_sqlite_files

LOCAL_KEEP = "3d"  # covers a weekend; not longer, because each hourly dump can take its full size in the repository
_DATABASE_SETTING = re.compile(r"(?i)(?<![a-z])(db|database|sqlite)(?![a-z])")
# These modes, replicators and libraries allow only one process.
_EXCLUSIVE_SQLITE = r"(?i)locking_mode\W{1,5}exclusive|nolock=|vfs=unix-(none|excl)|litestream|litefs|\bsql\.js\b"
_REDIS_COMMENT = "not backed up; set backup: {every: 1d, keep: 14d} on the volume (a short stop), or false for a cache"


def is_upload_volume(volume: str, services: Services, repository: Repository, app: Application) -> bool:
    """Return whether every service that writes to a volume mounts it as a directory of uploads, without a database file."""
    mounts = [(service, mount) for service in services for mount in service.volumes if mount.source == volume]
    for service, mount in [(service, mount) for service, mount in mounts if not mount.read_only] or mounts:
        # The generated settings store uploads in /data/media.
        is_media_root = mount.target == DATA_DIRECTORY and DJANGO_SETTINGS in app.files
        if database_data_directory(service.image or "") or not (is_media_root or UPLOAD_PATH.search(mount.target)):
            return False
        if any(_is_below(path, mount.target) for path in _database_paths(service, repository)):
            return False
    return True


def is_sqlite_volume(volume: str, services: Services, repository: Repository, app: Application) -> bool:
    """Return whether a volume has an SQLite database, and no other kind that the code or the settings name."""
    found = False
    for service in services:
        for mount in (mount for mount in service.volumes if mount.source == volume and not mount.read_only):
            code = _build_context(service, repository)
            in_code = find_sqlite_files(code, "/", "") if code else []
            settings = _list_settings(service)
            own = [service.image or "", *settings, *_read_build_files(service, code)]
            if database_data_directory(service.image or "") or re.search(_EXCLUSIVE_SQLITE, "\n".join(own)):
                return False
            if code and next(code.search(_EXCLUSIVE_SQLITE), None):
                return False
            others = (text for text in settings if f"{mount.target}/" in text and not _DATABASE_SETTING.search(text))
            if not all(map(UPLOAD_PATH.search, others)):  # such as a queue, or a file that each process rewrites
                return False
            paths = [path for path in _database_paths(service, repository) if _is_below(path, mount.target)]
            # Other embedded databases also use the suffix .db, and allow only one process.
            if not all("sqlite" in path.lower() or (in_code and path.strip("\"',]").endswith(".db")) for path in paths):
                return False
            found |= bool(paths) or (mount.target == DATA_DIRECTORY and "sqlite" in app.files.get(DJANGO_SETTINGS, ""))
    return found


def _list_settings(service: Service) -> list[str]:
    return [*map("=".join, service.env.items()), *(service.command or ())]


def _read_build_files(service: Service, code: Repository | None) -> Iterator[str]:
    if code and service.image_build:
        for name in (service.image_build.dockerfile, "package.json"):
            with suppress(OSError, InputError):
                yield code.read(name)


def _is_below(path: str, target: str) -> bool:
    """A database path can be relative, so this compares only the last component of the mount's target."""
    return posixpath.basename(target) in re.split(r"[^\w.-]", path)


def _build_context(service: Service, repository: Repository) -> Repository | None:
    if build := service.image_build:
        with suppress(OSError, InputError):  # the conversion reports a missing or refused context
            repository.files.check_path(build.context)
            return Repository(repository.directory / build.context, {})
    return None


def _database_paths(service: Service, repository: Repository) -> Iterator[str]:
    """Yield the settings and the paths in the code that may locate a database file."""
    settings = _list_settings(service)
    if (build := service.image_build) and (code := _build_context(service, repository)):
        with suppress(OSError, InputError):
            yield from (data.path for data in find_sqlite_files(code, "/", ""))
            settings += code.read(build.dockerfile).split()
    yield from (text for text in settings if _DATABASE_SETTING.search(text) and not re.search(r"://[^/]", text))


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
