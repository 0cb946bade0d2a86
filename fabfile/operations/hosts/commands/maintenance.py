"""The host.drain, host.undrain, host.reboot, host.update, pause and resume commands.

Draining moves a host's instances elsewhere. host.reboot and host.update drain one host at a time, so that services stay
available. Pausing opens a maintenance window, during which the primary places and moves nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from invoke.context import Context
from invoke.exceptions import Exit
from voluptuous import Invalid

from ....common.errors import InputError, MultipleErrors
from ....config.model.cluster import Cluster, Host
from ....config.placement.outages import Cause, describe_impacts, predict_drain
from ....config.yaml.validators import duration_validator
from ....deploy.container_data import fetch_instance_risks
from ....health.maintenance import DrainedHost
from ....health.queries import fetch_services_health
from ....health.services import ServicesHealth
from ....lab.power import find_power_switch
from ....session.console.audit_hooks import record_change_start
from ....session.console.command import command
from ....session.console.inputs import load_inventory, select_hosts
from ....session.console.output import confirm, print_json, print_message
from ....session.context import Session
from ....session.facts.diagnostics import HostDiagnostics
from ....session.ssh.remote import Remote
from ....storage.volumes.risk_review import review_risks
from ....storage.volumes.standby.drain import move_volumes_off
from .. import drain as hosts_drain
from ..checks import check_drainable
from ..drain import evacuate, require_host
from ..maintenance.model import HostBaseline, PackageStatus, deferred_units, describe_deferred
from ..maintenance.reboot import PowerOn, reboot_drained_host
from ..maintenance.rolling import (
    RollingOperation,
    RollingPlan,
    plan_rolling,
    rolling_notes,
    run_rolling,
)
from ..maintenance.update import find_package_updates, update_drained_host

_NAME_HELP = "the host's name in hosts.yml"
_REASON_HELP = "a note for other operators, shown by status and events"
_ROLLING_HELP = {
    "hosts": "hosts to target, comma-separated: all, roles, names, globs, or !name to exclude",
    "reason": _REASON_HELP,
    "allow_downtime": "temporarily stop what cannot move: services with a volume there, and last instances",
}
_PAUSE_HOST_HELP = "pause only this host: its failed instances are not moved (default: all)"
_MAX_PAUSE_DURATION = 7 * 86400  # seconds


@command(
    positional=["name"],
    help={
        "name": _NAME_HELP,
        "reason": _REASON_HELP,
        "allow_downtime": "also stop what cannot move: services with a volume there, and last instances",
        "no_wait": "do not wait until the host is empty",
    },
)
def drain(
    c: Context,
    name: str,
    reason: str = "",
    allow_downtime: bool = False,
    no_wait: bool = False,
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    json: bool = False,
    debug: bool = False,
) -> None:
    """Move all instances off a host, and place no new ones."""
    cluster = load_inventory(inventory_)
    host = require_host(cluster, name)
    with Session(cluster, changes=True) as session:
        health = fetch_services_health(session)
        for line, _ in describe_impacts(predict_drain(health.workload, name).caused_by(Cause.WORKER, Cause.CAPACITY)):
            print_message(f"warning: without {name}, {line}")
        accepted = review_risks(
            fetch_instance_risks(session, health.workload, hosts=[name]), accept_risk, yes=yes, json=json
        )
        confirm(f"Drain {name}{accepted}? {_describe_drain(health, host, allow_downtime)}", yes)
        hosts_drain.drain_host(session, name, reason, allow_downtime)
        move_volumes_off(session, health.workload, name, f"host.drain {name}", allow_downtime=allow_downtime)
        if no_wait:
            print_message(f"{name} is being drained; inv status shows what remains")
            if json:
                current = fetch_services_health(session)
                state = hosts_drain.drain_state(current, name) or DrainedHost(name)
                print_json({**state.json(), "primary": current.primary == name})
            return
        state, primary = evacuate(session, host)
    if json:
        print_json({**state.json(), "primary": bool(primary)})
    for service in state.remaining:
        print_message(f"{service.name} stays on {name}: {service.reason}")
    if primary:
        print_message(f"{name}: {primary}")
    _warn_about_dns(cluster, host)
    if state.remaining or (primary and not allow_downtime):
        print_message(f"{name} is drained but not empty; --allow-downtime stops services that cannot move")
        raise Exit(code=1)
    print_message(f"{name} is empty; to return it to service: inv host.undrain {name}")


def _describe_drain(health: ServicesHealth, host: Host, allow_downtime: bool) -> str:
    names = [s.name for s in health.services if any(i.host == host.name for i in s.instances)]
    summary = f"{', '.join(names)} {'leaves' if len(names) == 1 else 'leave'} the host" if names else "It runs no services"
    unmovable = "services that cannot move are stopped" if allow_downtime else "services that cannot move stay"
    return f"{summary}; {unmovable}." if names else f"{summary}."


def _warn_about_dns(cluster: Cluster, host: Host) -> None:
    if host.has_role("loadbalancer"):
        others = [h.name for h in cluster.hosts_with_role("loadbalancer") if h != host]
        if others and cluster.dns:
            return
        advice = f"point it to {' or '.join(others)} before the host stops" if others else "there is no other one"
        print_message(f"{host.name} is a load balancer: users connect to it while DNS points to it; {advice}")


@command(positional=["name"], help={"name": _NAME_HELP})
def undrain(c: Context, name: str, inventory_: str = "", debug: bool = False) -> None:
    """Return a drained host to service. It receives missing instances; those that share a host spread to it."""
    cluster = load_inventory(inventory_)
    with Session(cluster, changes=True) as session:
        health = fetch_services_health(session)
        if hosts_drain.drain_state(health, name) is None:
            require_host(cluster, name)  # only now: a host that is no longer in hosts.yml may still be drained
            print_message(f"{name} is not drained")
            return
        record_change_start(f"return {name} to service")
        hosts_drain.undrain_host(session, name)
    print_message(f"{name} is back in service")


@command(
    positional=["hosts"],
    help={
        **_ROLLING_HELP,
        "if_required": "reboot only hosts where an update or a newer kernel requires it",
    },
)
def reboot(
    c: Context,
    hosts: str,
    if_required: bool = False,
    reason: str = "",
    allow_downtime: bool = False,
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    debug: bool = False,
) -> None:
    """Drain and reboot hosts one at a time, waiting until each is healthy. Safe to re-run if interrupted."""
    cluster = load_inventory(inventory_)
    selected = select_hosts(cluster, hosts)
    with Session(cluster, changes=True) as session:

        def needs_reboot(_: str, diagnostics: HostDiagnostics, rebooted: bool) -> bool:
            return not rebooted and (not if_required or bool(diagnostics.reboot_reason))

        plan = plan_rolling(session, selected, "host.reboot", needs_reboot)
        if not plan.order:
            names = ", ".join(host.name for host in selected)
            explanation = "all have rebooted since the previous run started" if plan.resumed else "no reboot is required"
            print_message(f"nothing to do on {names}: {explanation}")
            return
        for host in plan.order:
            diagnostics = plan.diagnostics.get(host.name)
            status = (diagnostics.reboot_reason or "no reboot is required") if diagnostics else "already in progress"
            print_message(f"{host.name}: {status}")
        power_on = _lab_power_on(cluster)
        _confirm_and_run(
            session,
            plan,
            verb="reboot",
            work=lambda r, baseline: reboot_drained_host(session, r, baseline, power_on),
            reason=reason,
            allow_downtime=allow_downtime,
            yes=yes,
            accept_risk=accept_risk,
        )


@command(
    positional=["hosts"],
    help={
        **_ROLLING_HELP,
        "reboot": "also reboot hosts where an update or a newer kernel requires it",
    },
)
def update(
    c: Context,
    hosts: str,
    reboot: bool = False,
    reason: str = "",
    allow_downtime: bool = False,
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    debug: bool = False,
) -> None:
    """Drain hosts and upgrade their OS packages (Debian, Ubuntu), one at a time. Safe to re-run if interrupted."""
    cluster = load_inventory(inventory_)
    selected = select_hosts(cluster, hosts)
    with Session(cluster, changes=True) as session:
        statuses, errors = find_package_updates(session, selected)

        def needs_update(name: str, diagnostics: HostDiagnostics, _: bool) -> bool:
            status = statuses.get(name, PackageStatus())
            return bool(status.updates or deferred_units(status.stale_units) or (reboot and diagnostics.reboot_reason))

        plan = plan_rolling(session, selected, "host.update", needs_update)
        if fatal := [error for error in errors if error.host in plan.diagnostics]:
            raise MultipleErrors(fatal)
        if not plan.order:
            caveat = " (some package lists are outdated)" if any(status.warning for status in statuses.values()) else ""
            print_message(
                f"nothing to do: all packages are up to date on {', '.join(host.name for host in selected)}{caveat}"
            )
            return
        for host in plan.order:
            status = statuses.get(host.name)
            print_message(f"{host.name}: {status.text if status else 'already in progress'}")
            if status and (units := deferred_units(status.stale_units)):
                print_message(f"{host.name}: {describe_deferred(units)}")
        power_on = _lab_power_on(cluster)
        _confirm_and_run(
            session,
            plan,
            verb="update",
            work=lambda r, baseline: update_drained_host(session, r, baseline, reboot, power_on),
            reason=reason,
            allow_downtime=allow_downtime,
            yes=yes,
            accept_risk=accept_risk,
        )


def _confirm_and_run(
    session: Session,
    plan: RollingPlan,
    *,
    verb: str,
    work: Callable[[Remote, HostBaseline], None],
    reason: str,
    allow_downtime: bool,
    yes: bool,
    accept_risk: str,
) -> None:
    """Confirm the plan of the command `host.VERB`, and run `work` on each drained host."""
    if not allow_downtime:
        check_drainable(plan.workload, plan.to_drain)
    for line in rolling_notes(session, plan):
        print_message(line)
    suffix = ", one at a time" if len(plan.order) > 1 else ""
    risks = fetch_instance_risks(session, plan.workload, hosts=[host.name for host in plan.order])
    suffix += review_risks(risks, accept_risk, yes=yes)
    confirm(f"{verb.capitalize()} {', '.join(host.name for host in plan.order)}{suffix}?", yes)
    drain_reason = f"{verb}: {reason}" if reason else verb
    run_rolling(session, plan, RollingOperation(f"host.{verb}", drain_reason, allow_downtime, work))


def _lab_power_on(cluster: Cluster) -> PowerOn | None:
    """Return a power-on callback for lab nodes, which stay off after a reboot. Real machines need none."""
    power = find_power_switch((host.name, host.ssh) for host in cluster.hosts)
    return power.start if power else None


@command(
    help={
        "for_": "duration, such as 30m or 2h, up to 7 days (default: 1h)",
        "host": _PAUSE_HOST_HELP,
        "reason": "a note for other operators, shown by status, deploys and events",
    }
)
def pause(
    c: Context,
    for_: str = "1h",
    host: str = "",
    reason: str = "",
    inventory_: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Pause placing and moving instances for a period. Services keep running, and workers restart those that crash."""
    seconds = parse_duration_option(for_)
    cluster = load_inventory(inventory_)
    target = require_host(cluster, host).name if host else "all"
    scope = f"on {host}" if host else f"in all of {cluster.name} (instances on failed hosts are not replaced)"
    with Session(cluster, changes=True) as session:
        confirm(f"Pause placement {scope} for {for_}?", yes)
        status = hosts_drain.pause_placement(session, target, seconds, reason)
        print_message(f"{status}; to end it early: inv resume{f' --host {host}' if host else ''}")


@command(help={"host": "the host that was paused (default: the whole cluster)"})
def resume(c: Context, host: str = "", inventory_: str = "", debug: bool = False) -> None:
    """End a pause, so that the primary places and moves instances again."""
    cluster = load_inventory(inventory_)
    target = require_host(cluster, host).name if host else "all"
    with Session(cluster, changes=True) as session:
        paused = fetch_services_health(session).paused
        record_change_start(f"resume placement on {host or 'all hosts'}")
        hosts_drain.resume_placement(session, target)
    if target in paused:
        print_message(f"placement{f' on {host}' if host else ''} resumed")
    else:
        print_message(f"{host or 'the cluster'} was not paused")
    for other in sorted(paused.keys() - {target}):
        print_message(f"{paused[other]}; inv resume{f' --host {other}' if other != 'all' else ''}")


def parse_duration_option(text: str, example: str = "inv pause --for 30m") -> float:
    """Parse the value of --for into seconds. Raises InputError, with `example` as the hint, if it is invalid."""
    try:
        return float(duration_validator(60, _MAX_PAUSE_DURATION)(text))
    except Invalid as error:
        raise InputError([f"--for {text}: {error.msg}"], example) from None
