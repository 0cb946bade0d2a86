"""The `postgres.*` commands."""

from __future__ import annotations

import re
from dataclasses import replace

from invoke.context import Context

from nexus_agents.protocol import calls
from nexus_agents.protocol.backups import FailureReason, SnapshotKind
from nexus_agents.protocol.call_messages import InstanceCommand

from ...common.errors import InputError, NexusError, RefusedError
from ...common.formatting import quote_value, sanitize_line
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.postgres import SERVER, Database, find_databases
from ...health.postgres.members import run_in_member
from ...health.postgres.status import DatabaseHealth, MemberHealth, MemberState, replicated_databases
from ...health.queries import fetch_services_health, find_service, require_not_stopped, with_member_statuses
from ...health.services import ServicesHealth
from ...session.console.attach import AttachedTerminal, run_attached
from ...session.console.command import command
from ...session.console.inputs import load_inventory, trailing_command
from ...session.console.names import project_app, resolve_service
from ...session.console.output import confirm, print_json, print_message
from ...session.context import Session
from ..backups.backup_file import as_backup, open_backup_for_reading
from ..backups.commands import run_restore
from ..backups.host_runs import HostRunError
from ..backups.restore import prepare_restore
from ..volumes.commands import open_context
from .dumps import FORMATS_HINT, inspect_dump
from .queries import find_server, run_sql

_SWITCHOVER_TIMEOUT = 120.0  # seconds, which include the old leader's shutdown checkpoint
# patronictl reports the HTTP status only as text. After "503, Switchover status unknown", the leader may still move.
_DECLINED = re.compile(r"Switchover failed, details: (4\d\d, .*|503, Switchover failed)")
_DATABASE_NAMES = "SELECT datname FROM pg_database WHERE datname NOT IN ('template0', 'template1') ORDER BY 1"
_NAME_HELP = {"name": "database (default: the application's only one)"}


@command(help={**_NAME_HELP, "admin": "connect as the superuser instead of the database's owner"})
def psql(c: Context, name: str = "", admin: bool = False, env: str = "", inventory_: str = "", debug: bool = False) -> None:
    """Run psql on a database's leader, interactively or with SQL from stdin. Exits with psql's exit code."""
    cluster, terminal = load_inventory(inventory_), AttachedTerminal()
    name = resolve_service(cluster, name, env)
    with Session(cluster) as session:
        health = fetch_services_health(session)
        database = select_database(health, name, project_app(cluster, env))
        host, instance = find_server(health, database)
        program = [*SERVER, "admin" if admin else "psql", *trailing_command()]
        request = InstanceCommand(instance, *terminal.arguments, program)
        run_attached(terminal, session[host], calls.EXEC_IN_INSTANCE, request, "inv status")


@command(help={**_NAME_HELP, "to": "member or host that must become the leader (default: the synchronous standby)"})
def switchover(
    c: Context, name: str = "", to: str = "", env: str = "", inventory_: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Make the synchronous standby the leader. No commit is lost, but writes pause and clients must reconnect."""
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Session(cluster, changes=True) as session:
        spec = select_database(fetch_services_health(session), name, project_app(cluster, env)).service
        leader, target = plan_switchover(_fetch_database(session, spec.name), to)
        if target is leader:
            print_message(f"{leader.name} on {leader.host} is already the leader of {spec.name}")
            return
        confirm(f"Move the leader of {spec.name} from {leader.host} to {target.host}, and close its connections?", yes)
        with session.application_lock(spec.app, f"postgres.switchover {spec.name}"):
            leader, target = plan_switchover(_fetch_database(session, spec.name), target.name)  # time has passed
            if target is not leader:
                _switch_leader(session, spec.name, leader, target)
    print_message(f"{target.name} on {target.host} is the leader of {spec.name}, and takes writes")


@command(name="import", positional=["file"], help={**_NAME_HELP, "file": "a pg_dump file, in the custom or plain format"})
def import_(
    c: Context,
    file: str,
    name: str = "",
    env: str = "",
    inventory_: str = "",
    yes: bool = False,
    json: bool = False,
    debug: bool = False,
) -> None:
    """Replace a database with a dump from another server. It loads beside the running one, whose data is retained."""
    dump, cluster = inspect_dump(file), load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Session(cluster) as session:
        health = fetch_services_health(session)
        database = select_database(health, name, project_app(cluster, env))
        try:
            replaced = sanitize_line(", ".join(run_sql(session, health, database, _DATABASE_NAMES)))
        except NexusError as error:  # an import may be the repair
            replaced = f"cannot list them ({error.first_line})"
    with open_context(cluster, f"postgres.import {file} --name {database.name}", database.volume, changes=True) as context:
        plan = prepare_restore(context, database.volume, SnapshotKind.DUMP, size=dump.size)
        warnings = (
            f"this replaces the roles of {database.name} and all its databases: {replaced}",
            f"{file} is trusted code: it can run any command in the database's container",
        )
        request = replace(plan.request, load=dump.load_command(plan.request.load))
        plan = replace(plan, request=request, warnings=(*plan.warnings, *warnings))
        try:
            with open_backup_for_reading(file) as content:
                result = run_restore(context, plan, yes, as_backup(content, SnapshotKind.DUMP))
        except HostRunError as error:
            if error.failure.reason is FailureReason.LOAD_FAILED:
                advice = (
                    "unless the file is truncated, see docs/guides/postgres.md#import-a-database"
                    if dump.is_custom
                    else FORMATS_HINT
                )
                error.hint = f"{database.name} is unchanged; {advice}"
            raise
    print_message("If your code has newer migrations than the dump, run them with inv service.run.")
    if json:
        print_json(result)


def select_database(health: ServicesHealth, name: str, app: str) -> Database:
    """Return the named database, or the application's only one. Raises InputError if it is missing or stopped."""
    databases = find_databases(health.workload.specs.values())
    own = [database.name for database in databases.values() if database.service.app == app]
    hint = f"specify one of: {', '.join(own)}" if own else "add `db: {postgres: 17}` to services.yml, then run inv deploy"
    if not name and len(own) != 1:
        raise InputError([f"the application has {'several databases' if own else 'no database'}"], hint)
    if name and name not in databases:
        raise InputError([f"{quote_value(name)}: database not found"], hint)
    database = databases[name or own[0]]
    require_not_stopped(find_service(health, database.name))
    return database


def plan_switchover(database: DatabaseHealth, to: str) -> tuple[MemberHealth, MemberHealth]:
    """Return the leader and its successor, which are the same if `to` names the leader.

    Raises:
        InputError: `to` is neither empty, nor a member or its host.
        RefusedError: A member is not ready, or the requested one may lack commits.
    """
    members, leader = [m for m in database.members if m.state is not MemberState.VACANT], database.leader
    requested = next((m for m in members if to in (m.name, m.short_name, m.host)), None)
    if to and not requested:
        choices = ", ".join(f"{m.short_name} on {m.host}" for m in members)
        raise InputError([f"--to {quote_value(to)}: not a member of {database.name} or its host"], f"members: {choices}")
    reasons = [m.reason for m in members if m.state is not MemberState.READY]
    if database.is_paused:
        reasons.append("automatic failover is paused")
    synchronous = next((m for m in members if m.standby and m.standby.is_synchronous), None)
    if reasons or not (leader and synchronous and database.is_writable):
        why = "; ".join(reasons) or database.unknown_roles_note or "it has no writable leader with a synchronous standby"
        raise RefusedError(Refusal.CLUSTER_UNHEALTHY, f"cannot move the leader of {database.name}: {why}", "inv status")
    if requested and requested not in (leader, synchronous):
        raise RefusedError(
            Refusal.DATA_AT_RISK,
            f"{requested.name} on {requested.host} cannot take over: only the synchronous standby has every commit",
            f"omit --to, which moves the leader to {synchronous.name} on {synchronous.host}",
        )
    return leader, requested or synchronous


def check_not_declined(name: str, output: str) -> None:
    """Raise NexusError if the output of `patronictl switchover` shows that Patroni rejected or abandoned the request."""
    if declined := _DECLINED.search(output):
        raise NexusError(f"Patroni declined to move the leader of {name}: {sanitize_line(declined[1])}", f"inv logs {name}")


def _fetch_database(session: Session, name: str) -> DatabaseHealth:
    databases = replicated_databases(with_member_statuses(session, fetch_services_health(session)))
    if name not in databases:
        raise InputError([f"{name} has no standby"], "set `replicas: 3` in services.yml, then run inv deploy")
    return databases[name]


def _switch_leader(session: Session, name: str, leader: MemberHealth, target: MemberHealth) -> None:
    """Request the switchover, and wait for its effect, because patronictl exits with 0 even if Patroni declines."""
    argv = ["patronictl", "switchover", "--force", "--leader", leader.short_name, "--candidate", target.short_name]
    output = run_in_member(session, target, argv, timeout=_SWITCHOVER_TIMEOUT)
    check_not_declined(name, output)
    print_message(f"waiting for {target.name} to take writes, and for {leader.name} to follow it")
    for _ in Attempts(_SWITCHOVER_TIMEOUT, 1.0):
        database = _fetch_database(session, name)
        has_moved = database.leader is not None and database.leader.name == target.name and database.is_writable
        pending = [member.reason for member in database.missing if member.host]
        if has_moved and not (pending or database.proxy.verdict.lacks_instances):
            return
    if has_moved:
        raise NexusError(f"{target.name} is the leader, but {'; '.join(pending) or 'a proxy is not ready'}", "inv status")
    print_message(output)
    raise NexusError(f"{target.name} has not become the writable leader of {name}", "inv status")
