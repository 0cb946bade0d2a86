"""Remove an application: deploy it without services, then delete its volumes if requested."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.volumes import members_by_host

from ...common.errors import InputError, OutdatedPlanError, RefusedError
from ...common.formatting import quote_value
from ...common.refusals import Refusal
from ...config.model.application import ApplicationState, list_applications
from ...config.model.service import OLD_COPY_PATTERN, Services
from ...config.yaml.schema import with_suggestion
from ...deploy.application_flow import apply_application
from ...deploy.operations import DeployRequest, prepare_deploy
from ...deploy.plan.model import DeployPlan
from ...deploy.progress_views import create_progress
from ...deploy.publish import fetch_application
from ...session.console.output import print_message
from ...session.consul_client.kv import Delete
from ...session.consul_client.published_services import fetch_published_services
from ...session.context import Session
from ...session.state.inventory import load_deployed_cluster
from ...session.state.operations import ClusterVault
from ...session.workspace.vault.service_secrets import app_secret_names, delete_secrets
from ...storage.volumes import checks as volume_checks
from ...storage.volumes.context import VolumeContext
from ...storage.volumes.model import VolumeDirectory
from ...storage.volumes.removal import remove_volume
from ...storage.volumes.risks import DataRisk, RiskKind
from ...storage.volumes.store import survey_volumes
from ...storage.volumes.users import VolumeUsers, wait_until_unused


@dataclass(frozen=True, slots=True)
class Removal:
    """The planned removal of an application.

    Attributes:
        directories: Its volumes and their old copies on the hosts, including the volumes of an unreachable host.
        secrets: The names of its secrets. They stay with the volumes, because a database is useless without them.
        is_complete: Whether nothing remains, because the directories and secrets are deleted, or it has none.
    """

    application: ApplicationState
    directories: tuple[VolumeDirectory, ...]
    secrets: tuple[str, ...]
    is_complete: bool


def plan_removal(session: Session, name: str, *, delete_volumes: bool) -> Removal:
    """Find the application and its data. Changes nothing.

    Raises:
        InputError: There is no such application.
        RefusedError: Its volumes are to be deleted, but one is on an unreachable host.
    """
    applications = {app.name: app for app in list_applications(fetch_published_services(session.store))}
    secrets = app_secret_names(session.cluster, name, load_deployed_cluster(session.cluster))
    if name not in applications:
        if delete_volumes and secrets:  # its first deploy failed, or never ran
            return Removal(ApplicationState(name=name), (), secrets, is_complete=True)
        message = with_suggestion(f"{quote_value(name)}: application not found", name, applications)
        raise InputError([message], "inv app.list")
    # A rename may have given one of its former names to another application's volume.
    others = {volume for app in applications.values() if app.name != name for volume in app.volumes}
    mounts = [mount for spec in applications[name].specs.values() for mount in spec.volumes]
    if not (volumes := set(applications[name].volumes) - (others - {mount.source for mount in mounts})):
        return Removal(applications[name], (), secrets, is_complete=delete_volumes or not secrets)
    survey, _ = survey_volumes(session, Services(), app=name)
    copies = {d.name for d in survey.directories if (copy := OLD_COPY_PATTERN.fullmatch(d.name)) and copy["name"] in volumes}
    found = {(d.name, d.host): d for d in survey.directories if d.name in volumes | (copies - others)}
    for placement in (survey.placements[volume] for volume in sorted(volumes) if volume in survey.placements):
        found.setdefault((placement.name, placement.host), VolumeDirectory(placement.name, placement.host))
    for host in (host.name for host in session.cluster.hosts_with_role("worker") if host.name in survey.unreachable):
        replicated = {volume for volume in volumes if host in members_by_host(survey.specs, volume)}
        for volume in sorted(replicated | (volumes - survey.placements.keys())):  # `replicas: all` has no placement
            found[volume, host] = VolumeDirectory(volume, host)
    if delete_volumes and (lost := next((d for d in found.values() if d.host in survey.unreachable), None)):
        message = f"{lost.host}, which may have {lost.name}, is unreachable; nothing was changed"
        raise RefusedError(Refusal.HOST_UNREACHABLE, message, "recover it, or omit --volumes")
    if delete_volumes and survey.unreachable:
        print_message(f"warning: any old copies remain on unreachable hosts: {', '.join(survey.unreachable)}")
    return Removal(applications[name], tuple(found.values()), secrets, is_complete=delete_volumes or not (found or secrets))


def plan_empty_deploy(session: Session, before: ApplicationState) -> DeployPlan | None:
    """Plan the deploy that removes the services, or return None if it was never deployed. Raises OutdatedPlanError."""
    if not (before.record or before.service_names):
        return None
    services = Services(app=before.name, environment=before.record.environment if before.record else "")
    deploy = prepare_deploy(session, DeployRequest(command=f"app.remove {before.name}", services=services))
    if not deploy.application or deploy.application.before != before:
        raise OutdatedPlanError(f"the application {before.name}")
    return deploy


def removal_risks(application: ApplicationState, risks: Sequence[DataRisk], *, delete_volumes: bool) -> Sequence[DataRisk]:
    """Return those of the empty deploy's risks that must be accepted. CI deletes previews with their data unattended."""
    if not delete_volumes:
        return risks
    if application.record and application.record.environment:
        return ()
    return [
        replace(risk, message=f"{risk.subject[0]} is removed, and its named volumes are deleted")
        if risk.kind is RiskKind.REMOVE
        else risk
        for risk in risks
    ]


def remove_application(session: Session, removal: Removal, deploy: DeployPlan | None) -> None:
    """Apply a confirmed removal, and the result of `plan_empty_deploy`.

    Raises:
        OutdatedPlanError: The application was deployed in the meantime.
        Exit: Its instances did not stop.
    """
    before = removal.application
    command = f"app.remove {before.name}"
    if deploy and deploy.application:
        apply_application(session, deploy, deploy.application, command, create_progress())
    if removal.is_complete:
        for directory in removal.directories:
            _delete_volume(session, before, directory, command)
        _forget(session, before, removal.secrets, command)


def _delete_volume(session: Session, application: ApplicationState, directory: VolumeDirectory, command: str) -> None:
    survey, reachable = survey_volumes(session, Services(), directory.name)
    if directory.host in survey.free:  # an instance may take long to stop after the primary has withdrawn it
        seconds = max((spec.stop_timeout + spec.drain_timeout for spec in application.specs.values()), default=0)
        wait_until_unused(
            session[directory.host], directory.name, VolumeUsers(list(application.specs), seconds), print_message
        )
    context = VolumeContext(reachable, survey, f"{command} --volumes", Services())
    remove_volume(context, *volume_checks.plan_removal(survey, directory.name, directory.host))
    print_message(f"{directory.name}: deleted from {directory.host}")


def _forget(session: Session, application: ApplicationState, secrets: Sequence[str], command: str) -> None:
    """Delete the secrets, and then the record, through which an interrupted removal is found again."""
    with session.application_lock(application.name, command) as lock:
        if fetch_application(session.store, application.name).service_names:
            raise OutdatedPlanError(f"the application {application.name}")
        delete_secrets(session.cluster, secrets, application.name, vault=ClusterVault(session.cluster))
        store = session.store
        for service in application.service_names:
            store.delete(keys.PREVIOUS_VERSIONS.of(service))
        store.transact((lock.fence, Delete(keys.APPLICATIONS.of(application.name))))
