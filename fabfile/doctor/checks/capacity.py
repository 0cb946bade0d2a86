"""Check that the services fit on the workers, now and after any one of them fails."""

from __future__ import annotations

from collections.abc import Iterator

from ...health.capacity import describe_shortages, shortage_hint
from ...health.problems import Severity
from ..model import Check, Diagnostics, Issue


def _check_failover(diagnostics: Diagnostics) -> Iterator[Issue]:
    for host, shortages in diagnostics.failovers.items():
        if shortages:
            yield Issue((host,), {"what": "; ".join(describe_shortages(shortages))}, hint=shortage_hint(shortages))


def _check_overcommitment(diagnostics: Diagnostics) -> Iterator[Issue]:
    for host, text in diagnostics.health.consul.services_health.workload.overcommitted().items():
        yield Issue((host,), {"what": text})


CAPACITY_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "failover capacity",
        "if any one worker fails, the others have the memory and the architecture for its instances",
        Severity.RISK,
        "if it fails, {what}",
        "docs/concepts/placement.md",
        _check_failover,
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
