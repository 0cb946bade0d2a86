"""Check that the services fit on the workers, and that environments leave the memory for a failover."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from ....common.formatting import sanitize_line
from ....config.placement.capacity import blocking_environments
from ....health.problems import Severity
from ..model import Check, Diagnostics, Issue


def _check_environments(diagnostics: Diagnostics) -> Iterator[Issue]:
    workload = diagnostics.health.consul.services_health.workload
    failures = [(host,) for host, outage in diagnostics.outages.items() if outage.shortages]
    for hosts in filter(None, (tuple(sorted(workload.dead)), *failures)):
        services, held = blocking_environments(replace(workload, dead=workload.dead.union(hosts)))
        if held:
            environments = sanitize_line(", ".join(f"{app} ({size} MiB)" for app, size in held.items()))
            yield Issue(hosts, {"services": sanitize_line(", ".join(services)), "environments": environments})


def _check_overcommitment(diagnostics: Diagnostics) -> Iterator[Issue]:
    for host, text in diagnostics.health.consul.services_health.workload.overcommitted().items():
        yield Issue((host,), {"what": text})


CAPACITY_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "environment memory",
        "no environment holds memory that another application needs when a worker fails",
        Severity.RISK,
        "a failover of {services} needs memory that environments hold: {environments}",
        "remove one: inv app.remove NAME\nor lower their `memory` or `replicas`, or add a worker",
        _check_environments,
    ),
    Check(
        "overcommitted",
        "no worker's instances request more memory than it offers",
        Severity.RISK,
        "{what}",
        "lower `memory` or `replicas` in services.yml\nor move the instances: inv host.drain HOST",
        _check_overcommitment,
    ),
)
