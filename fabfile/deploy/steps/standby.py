"""The steps of a deploy that concern standby volumes."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import override

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.standby import StandbyRecord

from ...common.errors import RefusedError
from ...config.model.application import with_application
from ...config.model.backups import describe_backup_stops
from ...config.model.service import Published
from ...config.placement.capacity import Workload
from ...session.console.output import print_warnings
from ...session.consul_client.kv import KvStore
from ...session.context import Session
from ...session.network.packages import require_available
from ...storage.volumes.model import VolumeSurvey, parse_placement
from ...storage.volumes.risks import DataRisk
from ...storage.volumes.standby.hosts import PACKAGE, Requirement, fetch_images
from ...storage.volumes.standby.operations import StandbyVolumes, apply_plan
from ...storage.volumes.standby.plan import DEPLOY_HOLD, StandbyPlan, StandbyState, plan_standby
from ...storage.volumes.transfer import check_matching_uids
from ..plan.model import ApplicationPlan, DeployPlan, Lines, Section, Work
from ..plan.observe import fetch_workload
from ..plan.planner import published_after
from ..progress_views import ConsoleProgress
from ..supply import install_packages
from .step import Run, Step


@dataclass(frozen=True)
class ChangeStandby(Step):
    """Create, change or remove the standby of the application's volumes.

    Attributes:
        standby: None if nothing changes.
    """

    standby: StandbyPlan | None = None

    @override
    def lines(self, plan: ApplicationPlan) -> Lines:
        return {Section.STANDBY: tuple(self.standby.lines())} if self.standby else {}

    @override
    def risks(self) -> tuple[DataRisk, ...]:
        return self.standby.risks if self.standby else ()

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        return (Work.CHANGE | Work.WAIT).only_if(self.standby)

    @override
    def apply(self, run: Run) -> None:
        if self.standby:
            apply_standby(run.reachable, self.standby, run.plan.before.specs.values(), run.progress)


class AwaitStandby(Step):
    """Wait until a changed standby has a current copy."""

    @override
    def apply(self, run: Run) -> None:
        _wait_for_standby(run.reachable, run.plan.step(ChangeStandby).standby)


def own_standby(plan: DeployPlan) -> StandbyPlan | None:
    """Return the changes to the standby volumes of the plan's application, or None if there are none."""
    return plan.application.step(ChangeStandby).standby if plan.application else None


def standby_plans(plan: DeployPlan) -> tuple[StandbyPlan, ...]:
    """Return the standby plans of all applications, including the plan's own."""
    return tuple(filter(None, (*plan.standbys, own_standby(plan))))


def with_standbys(session: Session, plan: DeployPlan) -> DeployPlan:
    """Return the plan with the changes to standby volumes added.

    This covers the plan's application. If the plan also deploys hosts, it covers all other applications too.

    Raises:
        RefusedError: The volumes of the plan's application cannot get a standby. For other applications, this is a warning.
        InputError: A host cannot download btrfs-progs.
    """
    application, records = plan.application, plan.observed.values.all(keys.STANDBY_RECORDS)
    app = application.after.name if application else ""
    wanted = application.services.standby_volumes if application else frozenset()
    others = sorted(name for name, record in records.items() if plan.hosts and record.volumes and name != app)
    has_own = bool(wanted or records.get(app, StandbyRecord()).active)
    if not (has_own or others):
        return plan
    if (workload := _planned_workload(session, plan)) is None:
        print_warnings(["the standby volumes were not checked, because Consul does not respond; deploy again"])
        return plan
    plans = []
    for name in others:
        try:
            plans.append(plan_standby(_fetch_state(session, plan, workload, name, records[name], ()), ()))
        except RefusedError as error:
            print_warnings([f"{error.first_line}; {error.hint}"])
    if application and has_own:
        mounted = {mount.source for service in application.services for mount in service.volumes if mount.is_named}
        state = _fetch_state(session, plan, workload, app, records.get(app, StandbyRecord()), wanted)
        plans.append(plan_standby(state, wanted, mounted - wanted).with_settings(application.services))
        print_warnings(describe_backup_stops(application.services, plans[-1].exported))
        application = application.with_steps(ChangeStandby(plans[-1] if plans[-1].has_changes else None))
    survey = VolumeSurvey(specs=tuple(workload.specs.values()))
    for each in plans:
        print_warnings(each.warnings)
        require_available(session, dict.fromkeys(each.installs, (PACKAGE,)))
        if each.has_changes and each.standby in plan.observed.facts:
            for name in each.volumes:
                check_matching_uids(survey, name, session[each.active], session[each.standby])
    return replace(plan, application=application, standbys=tuple(p for p in plans if p.app != app and p.has_changes))


def _planned_workload(session: Session, plan: DeployPlan) -> Workload | None:
    """Return the workload once the plan is applied, or None if Consul does not respond."""
    before = plan.observed.published or Published()
    after = published_after(plan.hosts, before) if plan.hosts else before
    after = with_application(after, plan.application.after) if plan.application else after
    current = fetch_workload(session.via_running(plan.observed.facts), plan.observed)
    if current is None or after.hosts is None:
        return None
    dead = current.dead.difference(plan.hosts.changed_hosts if plan.hosts else ())
    return replace(current, hosts=after.hosts.hosts, specs=after.services, dead=dead)


def _fetch_state(
    session: Session, plan: DeployPlan, workload: Workload, app: str, record: StandbyRecord, wanted: Collection[str]
) -> StandbyState:
    workers = (session[name] for name in sorted(workload.workers_for()) if name in plan.observed.facts)
    images = fetch_images(workers, app, sorted({*record.volumes, *wanted}))
    deployed = plan.hosts.host_plans if plan.hosts else ()
    upgraded = {name: image for name, image in images.items() if name in deployed and Requirement.AGENTS in image.lacks}
    for name, image in upgraded.items():
        images[name] = replace(image, lacks=image.lacks - {Requirement.AGENTS})  # the cluster flow installs them first
    session = session.via_running(plan.observed.facts)
    joining = set(wanted) - {name for name in record.volumes if any(name in image.volumes for image in images.values())}
    return StandbyState(
        app=app,
        record=record,
        images=images,
        workload=workload,
        placements={
            name: parse_placement(name, stored, 0) for name, stored in plan.observed.values.all(keys.VOLUMES).items()
        },
        awaiting_data=_find_marked(session.store, joining) if plan.observed.published else frozenset(),
    )


def _find_marked(store: KvStore, volumes: Collection[str]) -> frozenset[str]:
    """Return the volumes that a worker has marked as having had data. These volumes must not start empty."""
    stored = store.list_keys(keys.REPORTS) if volumes else ()
    return frozenset(name for _, name in keys.VOLUME_MARKERS.names_in(stored) if name in volumes)


def apply_standby(session: Session, plan: StandbyPlan, specs: Iterable[ServiceSpec], progress: ConsoleProgress) -> None:
    """Install btrfs-progs, and apply the plan. `specs` are the services that run now. Raises like `apply_plan`."""
    install_packages(session, dict.fromkeys(plan.installs, (PACKAGE,)), progress)
    for line in plan.lines():
        progress.step("standby", line)
    volumes = _open(session.reporting_to(partial(progress.notice, "standby")), plan, specs)
    if plan.needs_generation:
        apply_plan(volumes, plan, _find_marked(session.store, plan.created))
    if plan.settings:
        volumes.change_settings(plan.settings)


def apply_other_standbys(session: Session, plan: DeployPlan, progress: ConsoleProgress) -> None:
    """Apply the standby plans of applications other than the deployed application, and wait for their copies."""
    session = session.via_reachable(plan.observed.facts)
    for each in plan.standbys:
        with progress.running():
            apply_standby(session, each, (), progress)
        _wait_for_standby(session, each)


def _wait_for_standby(session: Session, plan: StandbyPlan | None) -> None:
    """Wait until the standby host of an applied plan has a current copy. A failure is only a warning."""
    if plan and plan.volumes:
        _open(session, plan, ()).warn_unless_current()


def _open(session: Session, plan: StandbyPlan, specs: Iterable[ServiceSpec]) -> StandbyVolumes:
    survey = VolumeSurvey(specs=tuple(specs))
    return StandbyVolumes(session=session, app=plan.app, survey=survey, command=DEPLOY_HOLD)
