"""The `service.*` commands, except `service.import`, which is in `fabfile.importers`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from invoke.context import Context
from invoke.exceptions import Exit

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import ServiceSpec

from ..common.errors import HostError, InputError, MultipleErrors
from ..common.formatting import join_truncated, pluralize, quote_value
from ..config.model.application import ApplicationState
from ..config.model.cluster import Cluster
from ..config.yaml.schema import with_suggestion
from ..console.attach import AttachedTerminal, run_attached
from ..console.audit_hooks import record_change_start
from ..console.command import command
from ..console.inputs import load_inventory, load_with_services, trailing_command
from ..console.names import resolve_service
from ..console.options import parse_comma_list
from ..console.output import confirm, print_json, print_message
from ..consul_client.api import query_first_server
from ..consul_client.published_services import read_deployed_services
from ..deploy.container_data import fetch_container_risks, fetch_instance_risks
from ..deploy.data_risks import accept_risks, fetch_spec_risks, review_risks
from ..deploy.file_edits import revert_on_failure
from ..deploy.operations import DeployRequest, run_deploy
from ..deploy.plan.observe import probe_when_unlocked
from ..deploy.previous_versions import check_rollback_files, plan_service_rollback
from ..deploy.wait import wait_for_services
from ..facts.managers import reachable_managers
from ..facts.paths import AGENT_ZIPAPP
from ..health.capacity import check_change_fits
from ..health.queries import fetch_service_health, fetch_services_health, find_service, manager_remotes
from ..health.services import maintenance_lines, restart_notes, summarize_places
from ..health.views import job_run_lines, placement_backoff_lines, print_instance_table, print_service_table, waiting_lines
from ..ssh.fleet import Fleet
from ..state.operations import require_state_present
from ..workspace.editing import FileEdit
from ..workspace.services_file import SERVICES_FILE, load_services_file, set_maintenance, set_replicas
from . import changes, jobs
from .restart import fetch_restart_state, restart_service

_INSTANCE_HELP = {
    "name": "service name",
    "host": "host, or HOST/SLOT for one of its instances, such as w1/2 (default: a healthy instance)",
}


@command(name="list", help={"name": "list the instances of this service, with their addresses"})
def list_(c: Context, name: str = "", env: str = "", inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """List the services with their desired and passing instances and hosts."""
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        require_state_present(fleet)
        health = fetch_services_health(manager_remotes(fleet))
    if name:
        health = replace(health, services=(find_service(health, name),))
    if json:
        print_json([s.json() for s in health.services])
    else:
        print_service_table(health)
        if name:
            print_instance_table(health.services[0])
        for service in health.services:
            if service.rollout_note:
                print_message(f"{service.name}: {service.rollout_note}")
            for note in service.explanations():
                print_message(f"{service.name} on {note.places}: {note.text}")
        for line in restart_notes(health):
            print_message(line)
        for line in (
            *waiting_lines(health),
            *placement_backoff_lines(health),
            *job_run_lines(health),
            *maintenance_lines(health),
        ):
            print_message(line)
    if not all(s.is_converged for s in health.services):
        raise Exit(code=1)


@command(help={"name": "service to wait for (default: all)"})
def deploy(
    c: Context,
    name: str = "",
    env: str = "",
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Apply services.yml without changing the hosts, and wait until its services are ready."""
    cluster, services = load_with_services(inventory_, env)
    if services.source is None:
        raise InputError([f"{SERVICES_FILE} not found next to {cluster.source.name}"], "create one: inv init")
    awaited = tuple(service.name for service in services if name in ("", service.name, service.short_name))
    if name and not awaited:
        message = with_suggestion(f"{name} is not in {SERVICES_FILE}", name, [service.short_name for service in services])
        raise InputError([message], "inv service.list")
    request = DeployRequest(
        command=f"service.deploy{f' --name {name}' if name else ''}",
        services=services,
        awaited=awaited,
        yes=yes,
        accepted_risks=parse_comma_list("--accept-risk", accept_risk),
    )
    run_deploy(cluster, request)


@command(positional=["name", "count"], help={"name": "service name", "count": "number of instances"})
def scale(
    c: Context, name: str, count: str, env: str = "", inventory_: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Set a service's replicas, in the cluster and in services.yml, and wait until the service is ready."""
    if not re.fullmatch(r"[0-9]{1,9}", count):
        raise InputError([f"COUNT {quote_value(count)}: must be a number of instances"], f"inv service.scale {name} 3")
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        question = f"Scale {name} to {pluralize(int(count), 'instance')} in {cluster.name}?"
        _scale(fleet, changes.fetch_owner(fleet, name), name, int(count), question, yes)


@command(positional=["name"], help={"name": "service name"})
def stop(c: Context, name: str, env: str = "", inventory_: str = "", yes: bool = False, debug: bool = False) -> None:
    """Stop a service by setting `replicas: 0`, or stop the current run of a job."""
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        application = changes.fetch_owner(fleet, name)
        if not application.specs[name].is_job:
            _scale(fleet, application, name, 0, f"Stop {name} on all hosts of {cluster.name}?", yes)
            return
        confirm(f"Stop the current run of {name} in {cluster.name}?", yes)
        run = jobs.stop_run(fleet, name)
    if run.result == "stopped":
        print_message(f"{run.host} is stopping the run of {name}. The schedule is unchanged.")
    else:
        print_message(f"The run of {name} had already ended: {run.describe()}")


def _scale(fleet: Fleet, application: ApplicationState, name: str, count: int, question: str, yes: bool) -> None:
    spec, servers = changes.with_replicas(application.specs[name], count), manager_remotes(fleet)
    services = read_deployed_services(servers)
    accept_risks(fetch_spec_risks(servers, spec, services), None, yes=yes)
    workload = fetch_services_health(servers).workload
    check_change_fits(workload, workload.with_spec(spec))
    with _editing_checkout(fleet.cluster, spec, partial(set_replicas, count=count)):
        if spec != application.specs[name]:
            confirm(question, yes)
            changes.publish_service(fleet, name, application, application.with_spec(spec), f"service.scale {name} {count}")
    # The cluster has the new count, so a failed wait must not revert the file.
    wait_for_services(fleet, read_deployed_services(servers), {name})
    print_message(f"{name}: {pluralize(count, 'instance')}")


@contextmanager
def _editing_checkout(cluster: Cluster, spec: ServiceSpec, edit: Callable[[Path, str], FileEdit]) -> Iterator[None]:
    """Apply a change to services.yml too, if that defines the service, and revert it if the block fails."""
    try:
        configured = [
            service for service in load_services_file(cluster) if (service.app, service.name) == (spec.app, spec.name)
        ]
    except InputError:  # an error elsewhere in the file must not keep the operator from stopping a service
        configured = []
    if configured:
        with revert_on_failure(lambda: edit(cluster.source.parent / SERVICES_FILE, configured[0].short_name)):
            yield
    else:
        yield
        print_message(f"warning: no {SERVICES_FILE} was changed, so the next deploy of {spec.app} undoes this")


@command(positional=["name"], help={"name": "service name"})
def restart(
    c: Context, name: str, env: str = "", inventory_: str = "", yes: bool = False, accept_risk: str = "", debug: bool = False
) -> None:
    """Restart a service's instances one at a time. Unless it is stop-first, each replacement becomes healthy first."""
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        state = fetch_restart_state(fleet, name)
        hosts = ", ".join(summarize_places(instance.host for instance in state.service.instances))
        if hosts and state.in_place_reason:
            print_message(f"Each instance of {name} stops before it starts again, because {state.in_place_reason}.")
        workload = fetch_services_health(manager_remotes(fleet)).workload
        accepted = review_risks(fetch_instance_risks(fleet, workload, service=name), accept_risk, yes=yes)
        confirm(f"Restart {name} on {hosts or 'no host'}, one at a time{accepted}?", yes)
        restart_service(fleet, state, print_message)


@command(
    positional=["name"], help={"name": "job name (a service with a schedule)", "detach": "do not wait for it to finish"}
)
def start(c: Context, name: str, detach: bool = False, env: str = "", inventory_: str = "", debug: bool = False) -> None:
    """Run a job now and wait for it to finish."""
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        record_change_start(f"run {name}")
        host, due = jobs.start_run(fleet, name)
        print_message(f"{name} is running on {host}; inv service.logs {name} --follow shows its output")
        if detach:
            return
        run = jobs.wait_for_run(fleet, name, due)
    print_message(f"{name}: {run.describe()}")
    if run.result != "ok":
        raise Exit(code=1)


@command(
    positional=["name", "state"],
    help={"name": "service name", "state": "on or off", "page": "HTML file to show to visitors, next to services.yml"},
)
def maintenance(
    c: Context,
    name: str,
    state: str,
    page: str = "",
    env: str = "",
    inventory_: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Turn `maintenance` on or off, in the cluster and in services.yml. While it is on, the load balancers return 503."""
    if state not in ("on", "off"):
        raise InputError([f"{quote_value(state)}: must be on or off"], f"inv service.maintenance {quote_value(name)} on")
    if page and state == "off":
        raise InputError(
            ["--page: only applies when turning maintenance on"], f"inv service.maintenance {quote_value(name)} off"
        )
    cluster = load_inventory(inventory_)
    content = changes.read_maintenance_page(cluster, page) if page else None
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        before = changes.fetch_owner(fleet, name)
        after = changes.with_maintenance(before, name, (content or True) if state == "on" else None)
        with _editing_checkout(cluster, before.specs[name], partial(set_maintenance, on=state == "on", page=page)):
            if after != before:
                confirm(f"Turn maintenance {state} for {name} in {cluster.name}?", yes)
                changes.publish_service(fleet, name, before, after, f"service.maintenance {name} {state}")
    status = "the load balancers return 503; its instances keep running" if state == "on" else "serving requests again"
    print_message(f"{name}: {status}")


@command(positional=["name"], help={"name": "service name"})
def rollback(
    c: Context,
    name: str,
    env: str = "",
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    verbose: bool = False,
    debug: bool = False,
) -> None:
    """Roll a service back to its previously deployed version. Run it again to return to the newer version."""
    cluster = load_inventory(inventory_)
    name = resolve_service(cluster, name, env)
    with Fleet(cluster) as fleet:
        facts, _ = probe_when_unlocked(fleet, (), print_message)
        servers = fleet.select(reachable_managers(cluster, facts)) or manager_remotes(fleet)
        planned = query_first_server(servers, lambda consul: plan_service_rollback(consul, name))
        services = read_deployed_services(servers)
        risks = () if planned.is_running else fetch_spec_risks(servers, planned.spec, services)
        risks += () if planned.is_running else fetch_container_risks(fleet, facts, [planned.application.specs[name]])
        accepted = review_risks(risks, accept_risk, yes=yes)
        if planned.is_running:
            print_message(f"{name} was reverted and already runs the previous version")
            confirm("Keep that version, so that deploys do not retry the failed one?", yes)
        else:
            check_rollback_files(planned.spec, cluster, facts)
            workload = fetch_services_health(manager_remotes(fleet)).workload
            check_change_fits(workload, workload.with_spec(planned.spec))
            print_message(f"{name} will roll back to the previous version; changes: {', '.join(planned.changed_keys)}")
            confirm(f"Replace the instances of {name}{accepted}?", yes)
        before = planned.application
        changes.publish_service(
            fleet, name, before, before.with_spec(planned.spec), f"service.rollback {name}", planned.writes
        )
        print_message("services.yml was not changed: deploys keep this version until its definition or source changes")
        wait_for_services(fleet, services, {name}, updated={name})


@command(name="exec", positional=["name"], help=_INSTANCE_HELP)
def exec_(c: Context, name: str, host: str = "", env: str = "", inventory_: str = "", debug: bool = False) -> None:
    """Run a command in a running instance, with a terminal if available. Exits with the command's exit code."""
    _run_program("exec", load_inventory(inventory_), name, host, env)


@command(positional=["name"], help=_INSTANCE_HELP)
def run(c: Context, name: str, host: str = "", env: str = "", inventory_: str = "", debug: bool = False) -> None:
    """Run a command in a temporary instance. Exits with the command's exit code."""
    _run_program("run", load_inventory(inventory_), name, host, env)


def _run_program(verb: str, cluster: Cluster, name: str, host: str, env: str) -> None:
    """Run the command that follows `--` through the worker agent. If it fails, exit with its exit code."""
    program = trailing_command(f"service.{verb} {name} -- sh")
    name = resolve_service(cluster, name, env)
    terminal = AttachedTerminal()
    with Fleet(cluster) as fleet:
        instance_host, slot = _select_instance(fleet, name, host)
        if terminal.has_terminal:
            print_message(f"{name} on {keys.instance_place(instance_host, slot)}")
        argv = ["/usr/bin/python3", "-I", AGENT_ZIPAPP, verb, keys.instance_name(name, slot), *terminal.arguments, *program]
        run_attached(terminal, fleet[instance_host], argv, f"inv service.{verb} {name} -- …")


def _select_instance(fleet: Fleet, name: str, place: str) -> tuple[str, int]:
    """Return the host and slot of an instance, preferring a healthy one. `place` is empty, `HOST` or `HOST/SLOT`.

    An explicitly specified worker is accepted even if no manager responds, because it knows its own assignments.

    Raises:
        InputError: There is no such instance, or its host cannot be determined.
    """
    host, separator, slot = place.partition("/")
    if separator and not (host and re.fullmatch(r"[1-9][0-9]{0,3}", slot)):
        raise InputError(
            [f"--host {quote_value(place)}: must be HOST or HOST/SLOT, such as w1/2"], f"inv service.list --name {name}"
        )
    try:
        instances = fetch_service_health(fleet, name).instances
    except (HostError, MultipleErrors) as error:
        workers = [worker.name for worker in fleet.cluster.hosts_with_role("worker")]
        if host in workers:
            return host, int(slot or 1)
        message = f"no manager can report where {name} runs ({error.first_line})"
        raise InputError([message], f"specify its worker with --host: {', '.join(workers)}") from error
    matching = [i for i in instances if host in ("", i.host) and slot in ("", str(i.slot))]
    if not matching:
        hint = f"it runs on {join_truncated((i.place for i in instances), 10)}" if instances else "inv service.list"
        raise InputError([f"{name} has no instance{f' on {place}' if place else ''}"], hint)
    chosen = min(matching, key=lambda i: (not i.passing, i.host_down, not i.current))
    return chosen.host, chosen.slot
