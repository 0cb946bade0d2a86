"""Select services for the bad-release drill and interpret their health during it.

A service is eligible only if its old version keeps serving while the new version is tried.
"""

from __future__ import annotations

from collections.abc import Mapping

from nexus_agents.protocol.spec import CheckKind

from ...config.model.cluster import Cluster
from ...config.model.service import Service, Services
from ...health.services import ServiceHealth, ServicesHealth

_FAILED_STATES = ("looping", "failed")  # states of an instance that was started and then exited


def ineligible_services(
    services: Services, services_health: ServicesHealth, cluster: Cluster, alive: Mapping[str, bool]
) -> dict[str, str]:
    """Return the services that a bad version would take down or that would prove nothing, each with the reason."""
    known = {service.name: service for service in services}
    reasons = {h.name: _ineligible_reason(known.get(h.name), h, cluster, alive) for h in services_health.services}
    return {name: reason for name, reason in reasons.items() if reason}


def _ineligible_reason(service: Service | None, health: ServiceHealth, cluster: Cluster, alive: Mapping[str, bool]) -> str:
    if service is None:
        return "is not in services.yml"
    if service.schedule:
        return "is a scheduled job and serves no requests"
    if service.in_place:
        cause = "has a volume" if any(volume.is_pinned for volume in service.volumes) else "publishes ports"
        return f"{cause}, so a new version replaces the old one in place"
    if service.check.kind == CheckKind.TTL:
        return "has a ttl check, which a bad version may pass"
    if not health.passing:
        return "has no passing instance"
    occupied = {instance.host for instance in health.instances}
    if not any(service.can_run_on(h) and alive.get(h.name, True) and h.name not in occupied for h in cluster.hosts):
        return "has an instance on every worker, so a new version replaces an old one in place"
    return ""


def version_failure_reason(current: ServiceHealth, baseline: ServiceHealth) -> str:
    """Return where and why the new version failed, as `HOST: REASON`, or an empty string if that is not known yet."""
    failures = [(i.host, i.note) for i in current.instances if i.current and not i.passing and i.state in _FAILED_STATES]
    failures += [entry for entry in current.backoff_hosts if entry not in baseline.backoff_hosts]
    return next((f"{host}: {reason}" for host, reason in failures if reason), "")


def replaced_instances(current: ServiceHealth, baseline: ServiceHealth) -> tuple[str, ...]:
    """Return the hosts whose passing old instance is gone or was replaced by a new one that does not serve."""
    replaced_states = (*_FAILED_STATES, "starting")
    remaining = {(i.host, i.slot) for i in current.instances if not (i.current and i.state in replaced_states)}
    return tuple(i.host for i in baseline.instances if i.passing and (i.host, i.slot) not in remaining)
