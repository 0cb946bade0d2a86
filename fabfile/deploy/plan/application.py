"""Plan the application flow: the changes that make one application match its services.yml."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.rollouts import Rollout

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...config.model.application import (
    ApplicationState,
    application_in,
    desired_application,
    diff_settings,
    list_applications,
)
from ...config.model.backups import diff_policies, with_volume_policies
from ...config.model.cluster import Cluster
from ...config.model.handover import plan_handover
from ...config.model.service import Published, Services
from ...config.model.service_diff import diff_services
from ...config.services import warnings
from ...config.services.certificate_limits import new_name_warnings
from ...config.services.conflicts import find_conflicts, find_identity_conflict
from ...config.services.keys.certificates import find_expiring_certificates, find_overlapping_certificates
from ...config.services.private_names import check_private_names
from ...session.facts.model import Facts
from ...storage.postgres.plan import DatabaseChanges
from ..delivery.application_build import ApplicationBuild
from ..delivery.model import rollback_warnings
from . import checks
from .model import ApplicationPlan, Supply


def check_conflicts(services: Services, published: Published) -> None:
    """Raise InputError if another application has a name, a domain, a port or data that these services need."""
    owners = {volume: application.name for application in list_applications(published) for volume in application.volumes}
    record = published.records.get(services.app)
    deployed = Services(app=services.app, environment=record.environment) if record else services
    if errors := find_identity_conflict(services, deployed) or find_conflicts(services, published, owners):
        hint = "nothing was changed; inv app.list shows the applications"
        # A renamed application conflicts with its own domain before the plan can list the `rename` risk.
        if not (services.environment or application_in(published, services.app).specs):
            hint += ". If you have changed `app`: docs/guides/applications.md#rename-an-application"
        raise InputError([error.render(services.file_name) for error in errors], hint)


def check_application(cluster: Cluster, services: Services, facts: Mapping[str, Facts], published: Published) -> None:
    """Check the preconditions that need no build. Raises InputError or RefusedError."""
    check_conflicts(services, published)
    check_private_names(services, cluster)
    checks.check_ssh_port_conflicts(cluster, services, facts)
    repositories = published.backups.destinations if published.backups else ()
    # New managers publish the repositories once they know that there is no earlier cluster to restore. Any application
    # that came first would disable that check, and the ones that keep the restored volumes from starting empty.
    is_first = cluster.backups and not (published.backups or list_applications(published))
    has_backups = any(any(service.volume_backups.values()) for service in services)
    if is_first or (has_backups and set(repositories) != set(cluster.backups)):
        message = f"the cluster's backup repositories differ from those in {cluster.source.name}"
        raise RefusedError(Refusal.NOT_CONFIGURED, message, "deploy the hosts first: inv deploy --hosts all")


def plan_application(
    cluster: Cluster,
    build: ApplicationBuild,
    databases: DatabaseChanges,
    *,
    facts: Mapping[str, Facts],
    record: ApplicationRecord,
    supply: Supply,
) -> ApplicationPlan:
    """Compare a build with what its application has published. `record` describes this deploy."""
    services, published = build.services, databases.published
    before = application_in(published, services.app)
    # After `volume.rename`, only the specs have the new name.
    record = replace(record, volumes=before.volumes, builds=build.images.inputs)
    record = replace(record, hostnames=before.record.hostnames) if before.record else record
    after = desired_application(cluster, services, record).with_windows_of(before)
    policies = with_volume_policies(published.backups, after.name, after.policies, now=0)
    return ApplicationPlan(
        build=build,
        facts=facts,
        databases=databases,
        before=before,
        after=after,
        changes=(
            *diff_services(published, services),
            *diff_settings(before, after),
            *databases.check_and_describe(after.specs),
        ),
        backup_changes=diff_policies(published.backups, policies, services.standby_volumes),
        supply=supply,
        handover=plan_handover(before, after),
        rollouts=_desired_rollouts(after, published),
    )


def with_completed_build(cluster: Cluster, plan: ApplicationPlan, build: ApplicationBuild) -> ApplicationPlan:
    """Return the plan with the digests that its build has gained during the delivery."""
    if build.services == plan.services:
        return plan
    record = plan.after.record or ApplicationRecord()
    after = desired_application(cluster, build.services, record).with_windows_of(plan.before)
    handover = plan_handover(plan.before, after) if plan.handover.interim else plan.handover
    # If every copy of a published build was lost, the new one has another digest.
    changed = (f"~ {name} (new image digest)" for name, spec in after.specs.items() if spec != plan.after.specs[name])
    return replace(plan, build=build, after=after, handover=handover, changes=plan.changes or tuple(changed))


def _desired_rollouts(application: ApplicationState, published: Published) -> dict[str, Rollout]:
    records = published.versions.rollouts if published.versions else {}
    specs = {name: spec for name, spec in application.specs.items() if name not in published.stops}
    return {name: records[name] for name in specs if name in records and records[name].revision == specs[name].revision}


def application_warnings(cluster: Cluster, plan: ApplicationPlan, published: Published, now: float) -> Iterator[str]:
    """Yield the warnings about the services and the checkout. `now` is in Unix seconds."""
    services = plan.services
    yield from rollback_warnings(services)
    yield from warnings.find_volume_owner_warnings(services, published)
    yield from warnings.find_service_warnings(services, cluster)
    yield from warnings.find_anonymous_volume_warnings(services, published, plan.build.images.volumes)
    yield from find_expiring_certificates(services, now)
    yield from find_overlapping_certificates(services, published)
    yield from new_name_warnings(cluster, published.routes, plan.after.routes)
