"""Run all checks on the collected diagnostics."""

from __future__ import annotations

from collections.abc import Iterator

from ...health.problems import ProblemKind, ProblemSpec
from .checks import addresses, capacity, certificates, cluster, hosts, mesh, outages, risks, status
from .model import Diagnosis, Diagnostics, Issue, group_findings

_CAUSE_CHECKS = (*hosts.HOST_CHECKS, *mesh.MESH_CHECKS)
_OTHER_CHECKS = (
    *cluster.CLUSTER_CHECKS,
    *addresses.ADDRESS_CHECKS,
    *certificates.CERTIFICATE_CHECKS,
    *outages.OUTAGE_CHECKS,
    *capacity.CAPACITY_CHECKS,
    *risks.RISK_CHECKS,
)
ALL_CHECKS: tuple[ProblemSpec, ...] = (*_CAUSE_CHECKS, *(kind.value for kind in ProblemKind), *_OTHER_CHECKS)
_CHECKS_OF_UNDEPLOYED_HOSTS = ("deployed", "mesh link")  # a failed link can be what stopped the deploy


def diagnose(diagnostics: Diagnostics) -> Diagnosis:
    """Return all findings, most severe first. A host that was never deployed gets only that and its failed links."""
    undeployed = set(hosts.undeployed_hosts(diagnostics))
    results = _run_checks(diagnostics)
    if undeployed and len(undeployed) == len(diagnostics.health.hosts):
        results = (pair for pair in results if pair[0].name in _CHECKS_OF_UNDEPLOYED_HOSTS)
    findings = group_findings(pair for pair in results if _is_relevant(pair, undeployed))
    health = diagnostics.health
    return Diagnosis(
        health.cluster.name, findings, diagnostics.links, outages=diagnostics.outages, backups=health.consul.backups
    )


def _run_checks(diagnostics: Diagnostics) -> Iterator[tuple[ProblemSpec, Issue]]:
    """Run the host and mesh checks first, so that within a severity a cause (a host is down) precedes its effects."""
    yield from status.find_unreachable_hosts(diagnostics)
    yield from ((check, issue) for check in _CAUSE_CHECKS for issue in check.find(diagnostics))
    yield from status.find_status_issues(diagnostics)
    yield from ((check, issue) for check in _OTHER_CHECKS for issue in check.find(diagnostics))


def _is_relevant(pair: tuple[ProblemSpec, Issue], undeployed: set[str]) -> bool:
    check, issue = pair
    return check.name in _CHECKS_OF_UNDEPLOYED_HOSTS or not issue.hosts or not undeployed.issuperset(issue.hosts)
