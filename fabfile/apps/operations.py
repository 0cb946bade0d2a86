"""Remove an application: deploy it without services, then delete its volumes if requested."""

from __future__ import annotations

from dataclasses import dataclass

from nexus_agents.protocol import keys

from ..common.errors import InputError, OutdatedPlanError, RefusedError
from ..common.formatting import quote_value
from ..common.refusals import Refusal
from ..config.model.application import ApplicationState, list_applications
from ..config.model.service import Services, writes_data
from ..config.yaml.schema import with_suggestion
from ..console.output import print_message
from ..consul_client.application_lock import application_lock
from ..consul_client.kv import Delete, KvStore
from ..consul_client.published_services import fetch_published_services
from ..deploy.application_flow import apply_application
from ..deploy.operations import DeployRequest, prepare_deploy
from ..deploy.publish import fetch_application
from ..health.queries import manager_remotes
from ..ssh.fleet import Fleet
from ..state.inventory import load_deployed_cluster
from ..state.operations import ClusterVault
from ..volumes import checks as volume_checks
from ..volumes.model import VolumeDirectory
from ..volumes.operations import VolumeContext, VolumeUsers, remove_volume, wait_until_unused
from ..volumes.store import survey_volumes
from ..workspace.vault.service_secrets import app_secret_names, delete_secrets, load_service_secrets


@dataclass(frozen=True, slots=True)
class Removal:
    """The planned removal of an application.

    Attributes:
        directories: Its volumes on the hosts, including those of an unreachable host.
        is_complete: Whether no data remains. Otherwise it keeps its secrets too, without which a database is useless.
    """

    application: ApplicationState
    directories: tuple[VolumeDirectory, ...]
    is_complete: bool


def plan_removal(fleet: Fleet, name: str, *, delete_volumes: bool) -> Removal:
    """Find the application and its data. Changes nothing.

    Raises:
        InputError: There is no such application.
        RefusedError: Its volumes are to be deleted, but one is on an unreachable host.
    """
    applications = {app.name: app for app in list_applications(fetch_published_services(manager_remotes(fleet)))}
    if name not in applications:
        if delete_volumes and load_service_secrets(fleet.cluster, name).values:  # its first deploy failed, or never ran
            return Removal(ApplicationState(name=name), (), is_complete=True)
        message = with_suggestion(f"{quote_value(name)}: application not found", name, applications)
        raise InputError([message], "inv app.list")
    # A rename may have given one of its former names to another application's volume.
    others = {volume for app in applications.values() if app.name != name for volume in app.volumes}
    mounts = [mount for spec in applications[name].specs.values() for mount in spec.volumes]
    # Data in a host path is never deleted. Once the services are gone, it is unknown whether they had any.
    may_have_paths = not applications[name].specs or any(writes_data(mount) and not mount.is_named for mount in mounts)
    if not (volumes := set(applications[name].volumes) - (others - {mount.source for mount in mounts})):
        return Removal(applications[name], (), is_complete=delete_volumes or not may_have_paths)
    survey, _ = survey_volumes(fleet, Services())
    found = {(d.name, d.host): d for d in survey.directories if d.name in volumes}
    for placement in (survey.placements[volume] for volume in sorted(volumes) if volume in survey.placements):
        found.setdefault((placement.name, placement.host), VolumeDirectory(placement.name, placement.host))
    for host in (host.name for host in fleet.cluster.hosts_with_role("worker") if host.name in survey.unreachable):
        for volume in sorted(volumes - survey.placements.keys()):  # with `replicas: all`, each worker has a directory
            found[volume, host] = VolumeDirectory(volume, host)
    if delete_volumes and (lost := next((d for d in found.values() if d.host in survey.unreachable), None)):
        message = f"{lost.host}, which may have {lost.name}, is unreachable; nothing was changed"
        raise RefusedError(Refusal.HOST_UNREACHABLE, message, "recover it, or omit --volumes")
    return Removal(applications[name], tuple(found.values()), is_complete=delete_volumes or not (found or may_have_paths))


def remove_application(fleet: Fleet, removal: Removal) -> None:
    """Apply a confirmed removal.

    Raises:
        OutdatedPlanError: The application was deployed in the meantime.
        Exit: Its instances did not stop.
    """
    before = removal.application
    command = f"app.remove {before.name}"
    if not (before.record or before.service_names):
        _forget(fleet, before, command)
        return
    services = Services(app=before.name, environment=before.record.environment if before.record else "")
    request = DeployRequest(command=command, services=services)
    deploy = prepare_deploy(fleet, request)
    if not deploy.application or deploy.application.before != before:
        raise OutdatedPlanError(f"the application {before.name}")
    # The operator has confirmed that the volumes are left behind and no longer backed up, which are the plan's data risks.
    apply_application(fleet, deploy, deploy.application, command, request.progress)
    if removal.is_complete:
        for directory in removal.directories:
            _delete_volume(fleet, before, directory, command)
        _forget(fleet, before, command)


def _delete_volume(fleet: Fleet, application: ApplicationState, directory: VolumeDirectory, command: str) -> None:
    survey, servers = survey_volumes(fleet, Services(), directory.name)
    if directory.host in survey.free:  # an instance may take long to stop after the primary has withdrawn it
        seconds = max((spec.stop_timeout + spec.drain_timeout for spec in application.specs.values()), default=0)
        wait_until_unused(
            fleet[directory.host], directory.name, VolumeUsers(list(application.specs), seconds), print_message
        )
    context = VolumeContext(fleet, servers, survey, f"{command} --volumes", print_message, Services())
    remove_volume(context, *volume_checks.plan_removal(survey, directory.name, directory.host))
    print_message(f"{directory.name}: deleted from {directory.host}")


def _forget(fleet: Fleet, application: ApplicationState, command: str) -> None:
    """Delete the secrets, and then the record, through which an interrupted removal is found again."""
    servers = manager_remotes(fleet)
    with application_lock(servers, application.name, command, print_message) as lock:
        if fetch_application(servers, application.name).service_names:
            raise OutdatedPlanError(f"the application {application.name}")
        names = app_secret_names(fleet.cluster, application.name, load_deployed_cluster(fleet.cluster))
        delete_secrets(fleet.cluster, names, application.name, vault=ClusterVault(fleet.cluster))
        store = KvStore(servers)
        for service in application.service_names:
            store.delete(keys.previous_version_key(service))
        store.transact((lock.fence, Delete(keys.APPLICATIONS + application.name)))
