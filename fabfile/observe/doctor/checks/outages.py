"""Report the avoidable effects of each host's failure, and databases that are far from their clients."""

from __future__ import annotations

from collections.abc import Iterator

from ....config.placement.dependencies import find_dependencies
from ....config.placement.outages import Cause, describe_impacts
from ....config.services.keys.image import database_data_directory
from ....health.postgres.status import replicated_databases
from ....health.problems import Severity
from ..model import Check, Diagnostics, Issue

MAX_DATABASE_ROUND_TRIP = 0.005  # seconds; a page with 40 queries then waits 0.2 s for the network


def _check_host_failures(diagnostics: Diagnostics) -> Iterator[Issue]:
    for host, outage in diagnostics.outages.items():
        for text, impact in describe_impacts(impact for impact in outage.impacts if impact.remedy):
            yield Issue((host,), {"what": text}, hint=impact.remedy)
        if outage.loses_quorum and not any(impact.cause in (Cause.QUORUM, Cause.ONLY_HOST) for impact in outage.impacts):
            yield Issue((host,), {"what": Cause.QUORUM.reason}, hint=Cause.QUORUM.remedy)


def _check_database_distances(diagnostics: Diagnostics) -> Iterator[Issue]:
    health = diagnostics.health.consul.services_health
    workload = health.workload
    servers = {
        name: workload.hosts_of(name)
        for name, spec in workload.specs.items()
        if not spec.group and (spec.engine or database_data_directory(spec.image or ""))
    }
    replicated = replicated_databases(health)
    servers |= {name: {database.leader.host} for name, database in replicated.items() if database.leader}
    near = {route.service: route.near for route in workload.routes}
    for name, dependencies in sorted(find_dependencies(workload.specs).items()):
        clients = workload.hosts_of(name)
        for database in sorted(dependencies & servers.keys()):
            targets, hint = servers[database], ""
            if near.get(name) == database:  # only a host without an instance is distant, now or after a failover
                members = {member.host for member in replicated[database].members} if database in replicated else targets
                targets, hint = members - clients, "run an instance on each host of the database, as with `replicas: all`"
            elif name in near and workload.specs[database].engine:
                hint = "set `near` to the database, and run an instance on each of its hosts"
            for link in diagnostics.links:
                is_used = link.source in clients and link.target in targets
                if is_used and link.round_trip and link.round_trip > MAX_DATABASE_ROUND_TRIP:
                    values = {"name": name, "database": database, "host": link.target, "ms": f"{link.round_trip * 1000:.0f}"}
                    values["when"] = "" if link.target in servers[database] else " after a failover"
                    yield Issue((link.source,), values, hint=hint)


OUTAGE_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "host failure",
        "if any one host fails, the managers have a quorum, no service stops, and only a necessary failover pauses one",
        Severity.RISK,
        "if it fails, {what}",
        "",
        _check_host_failures,
    ),
    Check(
        "database distance",
        "each instance is within 5 ms of the databases that it uses",
        Severity.RISK,
        "each query from {name} to {database} on {host} takes {ms} ms longer{when}",
        "use hosts in one region, or give both the `labels` of nearby hosts",
        _check_database_distances,
    ),
)
