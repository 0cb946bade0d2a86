"""The second half of `recover`: give one stopped application its images and its data, and start it.

Backups contain no images or sources, and a dump needs its service's image. The application is therefore deployed first.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import dataclass, replace

from invoke.exceptions import Exit

from nexus_agents.protocol import keys

from ..backups.repositories import list_backups, load_keyring, with_archives
from ..backups.restore import allow_empty_start, finish_restore, prepare_from_repository, restore_volume
from ..backups.restore_plan import Backup, has_current_data, select_backup
from ..common.errors import RefusedError
from ..common.formatting import format_local_time
from ..common.refusals import Refusal
from ..config.model.application import application_in
from ..config.model.cluster import Cluster
from ..config.model.service import Services
from ..console.output import confirm, print_message, print_table, print_warnings
from ..consul_client.kv import Delete, KvStore
from ..consul_client.ownership import read_ownership
from ..consul_client.published_services import fetch_published_services
from ..deploy.application_flow import publish_stopped
from ..deploy.operations import DeployRequest, prepare_deploy
from ..deploy.outcome import check_application_works, is_failure
from ..deploy.plan.model import ApplicationPlan
from ..deploy.rollout.existing_backups import hold_empty_directories
from ..deploy.wait import wait_for_services
from ..health.queries import manager_remotes
from ..services.stops import resume_services, stop_for_recovery
from ..ssh.fleet import Fleet
from ..volumes.commands import open_context
from ..volumes.model import named_volumes
from ..volumes.risk_review import accept_risks, describe_accepted, show_risks
from ..volumes.risks import DataRisk, RiskKind
from ..workspace.state import StateDirectory
from .recover_hosts import SECRETS_WARNING

_COMMAND = "recover"


@dataclass(frozen=True, slots=True)
class VolumeRecovery:
    """What a volume starts from: the data that its host already has, a backup, or nothing."""

    name: str
    has_data: bool = False
    backup: Backup | None = None

    @property
    def is_lost(self) -> bool:
        return not (self.has_data or self.backup)

    @property
    def risk(self) -> DataRisk:
        hint = f"if you have a copy of its data: inv volume.restore {self.name} FILE"
        return DataRisk(RiskKind.EMPTY, (self.name,), f"{self.name} has no backup, so it starts empty", hint)

    def row(self) -> list[str]:
        if self.backup:
            kind = "continuous backup" if self.backup.is_point else str(self.backup.snapshot.kind)
            return [self.name, format_local_time(self.backup.snapshot.at), f"{kind} in {self.backup.destination}"]
        return [self.name, "-", "its host already has the data" if self.has_data else "no backup"]

    def json(self) -> dict[str, object]:
        """Return the record for `--json`. Scripts rely on these keys."""
        return {"name": self.name, "kept": self.has_data, "backup": self.backup and self.backup.json()}


def recover_application(cluster: Cluster, services: Services, accepted: Collection[str], yes: bool) -> list[VolumeRecovery]:
    """Run the remaining steps for an application, and return what its volumes have started from.

    Args:
        accepted: The IDs in `--accept-risk`. Those that an interrupted attempt has applied are ignored.

    Raises:
        NexusError: The cluster has no unfinished recovery, or a step failed.
        Exit: A service did not become ready, or its URL responds with a server error.
    """
    request = DeployRequest(command=_COMMAND, services=services)
    with Fleet(cluster) as fleet:
        servers, stopped = manager_remotes(fleet), _fetch_recovery_stops(fleet, services.app)
        if not stopped and read_ownership(servers).is_owner:
            message = f"the application {services.app} is not waiting for a recovery"
            raise RefusedError(Refusal.NOT_CONFIGURED, message, "inv deploy; to undo a mistake: inv volume.restore")
        _forget_versions(fleet, stopped)
        deploy = prepare_deploy(fleet, request)
        assert deploy.application is not None  # noqa: S101  the request has services
        volumes = _plan_volumes(fleet, deploy.application)
        _confirm(deploy.application, volumes, deploy.data_risks, accepted, yes)
        stop_for_recovery(servers, [service.name for service in deploy.application.new_services])
        plan = publish_stopped(fleet, deploy, deploy.application, _COMMAND, request.progress)
        volumes = [_recover_volume(cluster, volume) for volume in volumes]
        _start(fleet, plan)
    return volumes


def _fetch_recovery_stops(fleet: Fleet, app: str) -> list[str]:
    published = fetch_published_services(manager_remotes(fleet))
    names = application_in(published, app).specs
    return [name for name, stop in published.stops.items() if stop.for_recovery and name in names]


def _forget_versions(fleet: Fleet, services: Collection[str]) -> None:
    """The earlier versions' images were lost with the hosts, and the data may predate the last release command."""
    for name in services:
        history = (keys.previous_version_key(name), keys.approved_version_key(name), keys.release_key(name))
        KvStore(manager_remotes(fleet)).transact(tuple(map(Delete, history)))


def _plan_volumes(fleet: Fleet, plan: ApplicationPlan) -> list[VolumeRecovery]:
    """Find each volume's newest point. Raises RefusedError if an unreadable repository may have the only one."""
    specs, servers, found = plan.after.specs.values(), manager_remotes(fleet), []
    names = sorted({name for spec in specs for name in (*spec.pinned_volumes, *named_volumes(spec, "per-host"))})
    stops = fetch_published_services(servers).stops
    in_use = {name for spec in plan.before.specs.values() if spec.name not in stops for name in spec.pinned_volumes}
    hold_empty_directories(servers, fleet.select(fleet.cluster.hosts_with_role("worker")), set(names) - in_use)
    keyring = load_keyring(fleet.cluster)
    with open_context(fleet.cluster, _COMMAND, read_only=True) as context:
        survey = context.survey
        for name in names:
            placement = survey.placement(name)
            exists = has_current_data(survey, name) if placement else any(d.name == name for d in survey.directories)
            if exists and not (placement and placement.hold is not None):
                found.append(VolumeRecovery(name, has_data=True))
                continue
            listing = with_archives(context, keyring, name, list_backups(context, keyring, name))
            is_empty = not (listing.backups or listing.errors or any(a.ranges for a in listing.archives.values()))
            found.append(VolumeRecovery(name, backup=None if is_empty else select_backup(name, listing, "", time.time())))
    return found


def _confirm(
    plan: ApplicationPlan,
    volumes: Collection[VolumeRecovery],
    deploy_risks: Collection[DataRisk],
    accepted: Collection[str],
    yes: bool,
) -> None:
    if volumes:
        print_table(["volume", "newest point", "source"], [volume.row() for volume in volumes])
    old, new = (app.record and app.record.commit for app in (plan.before, plan.after))
    if old and new and old.id != new.id:
        print_message(f"warning: the cluster ran commit {old.label}, and this checkout is at {new.label}")
    risks = [*(volume.risk for volume in volumes if volume.is_lost), *deploy_risks]
    show_risks(risks)
    accept_risks(risks, {risk.id for risk in risks} & {*accepted}, yes=yes)
    print_message(f"warning: {SECRETS_WARNING}")
    confirm(f"Restore and start the application {plan.after.name}{describe_accepted(risks)}?", yes)


def _recover_volume(cluster: Cluster, volume: VolumeRecovery) -> VolumeRecovery:
    """Return the volume with the backup that was restored. On another architecture, that is a dump."""
    name = volume.name
    with open_context(cluster, f"volume.restore {name}", name) as context:
        if volume.is_lost:
            allow_empty_start(context, name)
        elif volume.backup:
            restore = prepare_from_repository(context, name)
            print_warnings(restore.warnings)
            if not restore.is_in_place:
                restore_volume(context, restore)
            backup = restore.backup or volume.backup
            print_message(f"{name}: restored {backup.describe(time.time())}")
            volume = replace(volume, backup=backup)
        finish_restore(context, name)
    return volume


def _start(fleet: Fleet, plan: ApplicationPlan) -> None:
    if stopped := _fetch_recovery_stops(fleet, plan.after.name):
        _forget_versions(fleet, stopped)  # the deploy has saved the snapshot's versions
        resume_services(fleet, plan.after, stopped, _COMMAND)
    wait_for_services(fleet, plan.services, set(plan.after.specs))
    StateDirectory(fleet.cluster.state).save_verified_at(time.time())
    if any(is_failure(plan, finding) for finding in check_application_works(fleet, plan, (), has_changes=True)):
        raise Exit(code=1)
