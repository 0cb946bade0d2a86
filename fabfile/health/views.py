"""Print the health of services and jobs."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from nexus_agents.protocol import naming
from nexus_agents.protocol.applications import DEFAULT_APP

from ..common.formatting import format_local_time
from ..session.console.output import print_table
from .jobs import JobHealth
from .postgres.status import DatabaseHealth, listed_services
from .services import HOST_DOWN_LABEL, InstanceHealth, ServiceHealth, ServicesHealth, summarize_places
from .usage import Usage

_TIME_FORMAT = "%Y-%m-%d %H:%M"


def describe_job_schedule(job: JobHealth) -> str:
    """Return the host that is running the job, or its next run in the operator's time zone."""
    if job.running_on:
        return f"{job.running_on}:{HOST_DOWN_LABEL if job.host_down else 'running'}"
    if job.next_due is None:
        return "never: " + (job.error or "not yet scheduled by the primary")
    return f"{'due since' if job.next_due <= time.time() else 'next'} {format_local_time(job.next_due, _TIME_FORMAT)}"


def job_run_lines(health: ServicesHealth) -> list[str]:
    """Return one line for each recent run of each job, newest first."""
    return [
        f"{service.name} at {format_local_time(run.due, _TIME_FORMAT)}: {run.describe()}"
        for service in health.services
        if service.job
        for run in service.job.recent_runs
    ]


def describe_name(service: ServiceHealth, database: DatabaseHealth | None) -> str:
    """Return the name, with a mark if the previous version runs in place of the desired one."""
    services = database.services if database else (service,)
    return f"{service.name} (reverted)" if any(s.is_reverted for s in services) else service.name


def describe_placement(service: ServiceHealth, database: DatabaseHealth | None = None) -> str:
    """Return where a service runs, or when a job runs next. An instance that is not passing shows its state."""
    if service.is_stopped and not service.active_hosts:
        return "suspended" if service.job else "stopped"
    if database:
        lines = (f"{member.host or '-'} ({member.short_name}): {member.label}" for member in database.members)
        return "\n".join(filter(None, (*lines, database.unknown_roles_note)))
    if service.job:
        return describe_job_schedule(service.job)
    if service.is_static:
        return "load balancers"
    places = (
        f"{i.host}:preferred" if service.is_preferred(i) else i.host if i.passing else f"{i.host}:{i.label}"
        for i in service.instances
    )
    return " ".join(summarize_places(places)) or "-"


def placement_backoff_lines(services_health: ServicesHealth) -> list[str]:
    """Describe the hosts that placement avoids for each service. These are notes, because the service runs elsewhere."""
    return [
        f"{s.name} temporarily avoids {host}: {reason}" for s in services_health.services for host, reason in s.backoff_hosts
    ]


def waiting_lines(services_health: ServicesHealth) -> list[str]:
    """Describe what each blocked service is waiting for."""
    lines = [f"{service.name} {service.waiting_reason}" for service in services_health.services if service.waiting_reason]
    return lines + [
        f"{s.name}: release command running on {s.release_command_host}"
        for s in services_health.services
        if s.release_command_host
    ]


def print_service_rows(services: Sequence[ServiceHealth], columns: list[str], rows: list[list[str]]) -> None:
    """Print one row per service. If any application has a name, they are grouped by an additional column."""
    if any(service.app != DEFAULT_APP for service in services):
        columns, rows = ["app", *columns], sorted([service.app, *row] for service, row in zip(services, rows, strict=True))
    print_table(columns, rows)


def print_service_table(services_health: ServicesHealth, usage: Mapping[str, Usage]) -> None:
    """Print each service's counts, resource usage and hosts. An instance that is not passing shows its state."""
    listed = listed_services(services_health)
    rows = [
        [
            describe_name(s, database),
            *_counts(s, database),
            *usage.get(s.name, Usage()).cells(),
            describe_placement(s, database),
        ]
        for s, database in listed
    ]
    print_service_rows([service for service, _ in listed], ["service", "desired", "passing", "CPU", "memory", "hosts"], rows)


def _counts(service: ServiceHealth, database: DatabaseHealth | None) -> tuple[str, str]:
    if service.job or service.is_static:
        return "job" if service.job else "files", "-"
    if database and not database.is_stopped:
        return str(len(database.members)), str(database.ready)
    return "all" if service.desired is None else str(service.desired), str(service.passing)


def _instance_label(service: ServiceHealth, instance: InstanceHealth) -> str:
    label = instance.label
    if instance.passing and instance.current == service.is_reverted:
        label += " (previous version)"
    if service.is_preferred(instance):
        label += " (preferred)"
    return label


def print_instance_table(service: ServiceHealth, *members: ServiceHealth) -> None:
    """Print a service's address, and one row for each instance, including those of a database's members."""
    if service.address:
        print(f"\nservice address: {service.address}")
    rows = [
        [
            f"{i.host}/{i.slot}",
            naming.instance_name(s.name, i.slot),
            i.address or "-",
            _instance_label(s, i),
            "yes" if i.passing else "no",
        ]
        for s in (service, *members)
        for i in s.instances
    ]
    if rows:
        print()
        print_table(["host/slot", "instance", "address", "state", "passing"], rows)
