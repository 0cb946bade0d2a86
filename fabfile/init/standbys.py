"""Add standbys to the volumes of a new services.yml, and configure the services so that a failover preserves their data."""

from __future__ import annotations

from ..config.model.service import Service, Services
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.mounts import set_mount_keys
from ..importers.safety import is_console
from ..volumes.model import colocated_volumes
from .databases import REDIS, database_of_image
from .model import Application
from .repository import Repository

MIN_SERVERS = 3  # with fewer servers, losing the active host can also lose the quorum of the managers
_NAMED_BY_HOSTNAME = ("rabbitmq",)  # these images store their data in a directory named after the host


def add_standbys(repository: Repository, project: ProjectDraft, app: Application) -> None:
    """Set `standby` on every volume for which it is valid, and note what a failover can lose."""
    services = repository.parse(project)
    drafts = {draft.name: draft for draft in project.services}
    if not (volumes := _eligible_volumes(services)):
        return
    for service in services:
        draft = drafts[service.name]
        for n, mount in enumerate(service.volumes):
            if mount.source in volumes:
                set_mount_keys(draft, n, standby=True)
        if not set(volumes).isdisjoint(service.pinned_volumes):
            _persist_at_once(service, draft, app)
    app.notes.append(f"a second server has a copy of {', '.join(volumes)}; a failover to it can lose the last seconds")


def _eligible_volumes(services: Services) -> list[str]:
    """Return the volumes of enabled services and jobs that can have a standby.

    Volumes that must be on the same host fail over as a group. A group is excluded if one of its services cannot move: a
    `postgres` entry, a service with `replicas: all`, or a service with placement labels.
    """
    specs = [service.spec() for service in services]
    fixed = {name for s in services if s.postgres or s.replicas.all or s.labels for name in s.pinned_volumes}
    used = dict.fromkeys(name for s in services if s.is_job or not s.replicas.is_zero for name in s.pinned_volumes)
    groups = (colocated_volumes(specs, name) for name in used)
    return list(dict.fromkeys(name for group in groups if fixed.isdisjoint(group) for name in group))


def _persist_at_once(service: Service, draft: ServiceDraft, app: Application) -> None:
    """Add the settings that Redis and RabbitMQ need to resume from the standby's copy of their data."""
    if ("redis" in draft.image_name and not is_console(draft)) or database_of_image(service.image or "") is REDIS:
        _make_redis_append(service, draft, app)
    if draft.image_name in _NAMED_BY_HOSTNAME and "hostname" not in draft.keys:
        draft.keys["hostname"] = service.name.replace("_", "-")
        draft.note_decision("hostname", "its data is stored under this name, which must be the same on the standby")


def _make_redis_append(service: Service, draft: ServiceDraft, app: Application) -> None:
    """Enable the append-only file if the service runs the official image with its default settings.

    Otherwise, warn the operator about the data that a failover can lose.
    """
    is_official = draft.image_name in ("redis", "valkey") and "bitnami" not in str(service.image)
    has_settings = service.command or service.options.entrypoint or service.files or len(service.volumes) > 1
    if is_official and not any(mount.target == "/data" and not mount.read_only for mount in service.volumes):
        app.steps.append(f"Check where {service.name} stores its data: by default that is /data, which has no volume")
    elif is_official and not has_settings:
        draft.keys["args"] = ["--appendonly", "yes"]  # the image's entrypoint puts the server's name first
        app.notes.append(
            f"{service.name} writes each change to its volume (--appendonly yes), and ignores a copied dump.rdb"
        )
    elif "appendonly yes" not in " ".join(service.command or ()):
        app.notes.append(f"unless {service.name} has appendonly turned on, a failover loses all changes since its last save")
