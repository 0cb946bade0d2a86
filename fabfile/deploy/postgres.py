"""Move the members of databases between workers, after the cluster flow has changed the hosts."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from nexus_agents.protocol.application_record import ServiceSettings
from nexus_agents.protocol.capacity import can_run_on, request_mb

from ..common.errors import OutdatedPlanError
from ..common.polling import Attempts
from ..config.model.application import application_in, with_application
from ..config.model.postgres import MEMBERS, Database, find_databases
from ..config.model.service import Published
from ..health.postgres.members import query_members
from ..session.console.activity import Activity
from ..session.console.output import print_message
from ..session.context import Session
from ..storage.postgres.operations import fetch_workers, with_disks
from ..storage.postgres.plan import DatabasePlan, DatabaseState, check_members_can_leave, fill_vacancies
from ..storage.volumes.postgres import retire_copies
from .plan.model import ClusterPlan
from .plan.observe import probe_hosts, read_under_lock
from .progress_views import ConsoleProgress
from .publish import ApplicationChange, publish_application
from .supply import plan_published_supply, supply_hosts

_JOIN_TIMEOUT = 120.0  # seconds; the copy of a large database continues after the command


def require_spare_members(session: Session, databases: Collection[Database], hosts: Collection[str]) -> None:
    """Raise RefusedError if a database cannot do without its members on these live hosts."""
    for database in databases:
        if database.layout and set(hosts) & set(database.layout.hosts):
            check_members_can_leave(database.name, query_members(session, database.members), hosts)


def plan_moves(
    session: Session, hosts: ClusterPlan, published: Published, except_app: str | None
) -> tuple[DatabasePlan, ...]:
    """Plan the databases whose members change hosts. Raises RefusedError if one cannot spare a former worker.

    Args:
        published: The state that the cluster flow leaves.
        except_app: The application whose own flow follows.
    """
    databases = [database for database in find_databases(published.services.values()).values() if database.members]
    if not databases:
        return ()
    workers, plans = fetch_workers(session, hosts.facts, published), []
    require_spare_members(session, databases, hosts.host_plans.keys() - workers.hosts.keys())
    for database in databases:
        app = application_in(published, database.service.app)
        spec = replace(database.members[0], labels=app.settings.get(database.name, ServiceSettings()).labels)
        built = database.service.architectures
        usable = {name: mb for name, mb in workers.free_mb.items() if can_run_on(built, workers.hosts[name].architecture)}
        state = with_disks(session, DatabaseState(deployed=database), database.volume, workers)
        layout = database.layout and fill_vacancies(database.layout, spec, replace(workers, free_mb=usable), state)
        if layout != database.layout and app.name != except_app:
            plans.append(DatabasePlan(name=database.name, volume=database.volume, state=state, layout=layout))
            workers = workers.reserving(plans[-1].joining, request_mb(spec))
    return tuple(plans)


def apply_moves(
    session: Session, hosts: ClusterPlan, plans: Sequence[DatabasePlan], command: str, progress: ConsoleProgress
) -> None:
    """Supply the new members' hosts and publish them. Raises OutdatedPlanError if a database has changed since the plan."""
    for plan in plans:
        if not (plan.state.deployed and plan.layout):
            continue
        database, joining = (
            plan.state.deployed.with_layout(plan.layout),
            [session.cluster.host(name) for name in plan.joining],
        )
        facts, _ = probe_hosts(session, joining)
        session = session.via_running(facts)
        with session.application_lock(database.service.app, command) as lock, progress.running():
            published = read_under_lock(session.store, lock).published
            if find_databases(published.services.values()).get(plan.name) != plan.state.deployed:
                raise OutdatedPlanError(f"the database {plan.name}")
            before = application_in(published, database.service.app)
            after = replace(before, specs={**before.specs, **{spec.name: spec for spec in database.specs}})
            supply = plan_published_supply(session, joining, facts, with_application(published, after), hosts.secrets)
            supply_hosts(session, supply, hosts.secrets, progress)
            retire_copies(session.select(joining), plan.volume, print_message)
            publish_application(session, ApplicationChange(before=before, after=after), lock)
        if joining:
            _wait_until_joined(session, database)


def _wait_until_joined(session: Session, database: Database) -> None:
    with Activity(f"waiting for the new member of {database.name}"):
        for _ in Attempts(_JOIN_TIMEOUT, 1.0):
            members = query_members(session, database.members)
            if (ready := sum(member.is_ready for member in members)) == MEMBERS or not ready:
                break
    print_message(f"{database.name}: {ready} of {MEMBERS} members are ready{'' if ready == MEMBERS else '; see inv status'}")
