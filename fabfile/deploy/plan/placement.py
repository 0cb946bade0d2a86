"""Check that a plan's services fit on its hosts, and describe how memory and architectures restrict them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from nexus_agents.protocol.capacity import Shortage, ShortageReason, can_run_on, request_mb
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import InputError, ValidationError
from ...config.model.service import Published, Service
from ...health.capacity import Workload, added_shortages, shortage_hint
from .hosts import desired_hosts

if TYPE_CHECKING:
    from .planner import DeployPlan


def check_placement(plan: DeployPlan, published: Published, current: Workload | None) -> tuple[str, ...]:
    """Return the lines of the plan's `placement` section.

    Args:
        current: None if Consul is down. Nothing is refused then, because the deploy may be the fix.

    Raises:
        InputError: A change to services.yml does not fit, even with every host deployed and available.
    """
    hosts = plan.hosts_to_publish(published.hosts).hosts
    specs = {service.name: service.spec() for service in plan.services} if plan.services.source else published.services
    notes = [note for spec in specs.values() for note in _failover_notes(spec, hosts)]
    if current is not None and specs:
        planned = replace(current, hosts=hosts, specs=specs)
        forecast = planned.forecast()
        if forecast.shortages or planned != planned.recovered():
            _refuse_added_shortages(plan, published, planned)
        notes += (
            f"{name} is updated stop-first: an extra instance ({request_mb(specs[name])} MiB) does not fit"
            for name in sorted(forecast.stop_first)
            if name in plan.retries or specs[name] != published.services.get(name)
        )
        notes += (f"{name} will wait: {shortage.describe()}" for name, shortage in sorted(forecast.shortages.items()))
        notes += (f"{h}: {text}" for h, text in replace(planned, assignments=forecast.assignments).overcommitted().items())
    return tuple(f"! {note}" for note in notes)


def _refuse_added_shortages(plan: DeployPlan, published: Published, planned: Workload) -> None:
    """Compare with the published services on the same hosts, so that a lost or smaller host never blocks a deploy."""
    hosts = desired_hosts(plan.cluster, plan.secrets, plan.addresses, plan.facts, published.hosts, selected=plan.facts).hosts
    after = replace(planned.recovered(), hosts=hosts)
    added = added_shortages(replace(after, specs=published.services).forecast().shortages, after.forecast().shortages)
    if added and plan.services.source:
        errors = (_shortage_error(service, added[service.name]) for service in plan.services if service.name in added)
        file = plan.services.source.name
        raise InputError([error.render(file) for error in errors], f"{shortage_hint(added)}; nothing was changed")


def _shortage_error(service: Service, shortage: Shortage) -> ValidationError:
    text = f"does not fit: {shortage.describe()}"
    if shortage.reason is not ShortageReason.MEMORY:
        return service.error_at((), text)
    if service.memory_mb:
        return service.error_at(("memory",), text)
    return service.error_at((), f"{text}; {shortage.request_mb} MiB is the default without `memory`")


def _failover_notes(spec: ServiceSpec, hosts: Mapping[str, ClusterHost]) -> Iterator[str]:
    """Yield a note if only its architecture ties the service to one worker."""
    if spec.pinned_volumes or (spec.replicas.is_zero and not spec.is_job):
        return
    eligible = [
        name for name, host in hosts.items() if "worker" in host.roles and spec.labels.items() <= host.labels.items()
    ]
    usable = [name for name in eligible if can_run_on(spec.architectures, hosts[name].architecture)]
    if len(usable) == 1 < len(eligible):
        yield f"{spec.name} has no failover: it needs {' or '.join(spec.architectures)}, which only {usable[0]} has"
