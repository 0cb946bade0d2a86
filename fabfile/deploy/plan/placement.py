"""Check that a plan's services fit on its hosts, and describe what restricts them or their failover."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace

from nexus_agents.protocol.capacity import Shortage, ShortageReason, request_mb

from ...common.errors import InputError, ValidationError
from ...config.model.service import Published, Service, Services
from ...config.placement.capacity import Workload, added_shortages, check_reservations, describe_memory_owners, shortage_hint
from ...config.placement.outages import Cause, describe_impacts, predict_outages, worsened_impacts
from ...storage.volumes.standby.plan import StandbyPlan
from .hosts import desired_hosts
from .model import DeployPlan


def check_placement(
    plan: DeployPlan, after: Published, current: Workload | None, standbys: Iterable[StandbyPlan] = ()
) -> tuple[str, ...]:
    """Return the lines of the plan's `placement` section.

    Args:
        after: The published state once the plan is applied.
        current: None if Consul is down. Nothing is refused then, because the deploy may be the fix.
        standbys: The planned changes to the standby volumes of all applications.

    Raises:
        InputError: A change to services.yml does not fit, even with every host deployed and available.
    """
    published, hosts, specs = (
        plan.observed.published or Published(),
        after.hosts.hosts if after.hosts else {},
        after.services,
    )
    # A deploy of only one application is no place for notes on the others.
    shown = specs if plan.hosts or not plan.application else plan.application.after.specs
    retries = plan.application.retries if plan.application else {}
    notes: list[str] = []
    if current is not None and specs:
        planned = _with_standbys(replace(current, hosts=hosts, specs=specs, routes=after.routes), standbys)
        forecast = planned.forecast()
        if plan.application and (forecast.shortages or planned != planned.recovered()):
            _refuse_added_shortages(plan, plan.application.services, planned)
        if plan.application:
            check_reservations(replace(current, hosts=hosts).recovered(), planned.recovered())
        notes += _outage_notes(current, planned)
        notes += (
            f"{name} is updated stop-first: an extra instance ({request_mb(specs[name])} MiB) does not fit"
            for name in sorted(forecast.stop_first)
            if name in retries or specs[name] != published.services.get(name)
        )
        notes += (f"{name} will wait: {s.describe()}" for name, s in sorted(forecast.shortages.items()) if name in shown)
        settled = replace(planned, assignments=forecast.assignments)
        notes += (f"{host}: {text}" for host, text in settled.overcommitted().items())
        notes += (*_revert_notes(current, settled), *_limit_notes(published, planned))
    return tuple(f"! {note}" for note in notes)


def _with_standbys(workload: Workload, plans: Iterable[StandbyPlan]) -> Workload:
    for each in plans:
        record = replace(each.before, active=each.active, standby=each.standby, volumes=each.volumes)
        workload = replace(workload, standbys={**workload.standbys, each.app: record})
        workload = workload.with_volumes_on(each.active, each.volumes)
    return workload


def _refuse_added_shortages(plan: DeployPlan, services: Services, planned: Workload) -> None:
    """Compare with the published services on the same hosts, so that a lost or smaller host never blocks a deploy."""
    published, facts, hosts = plan.observed.published or Published(), plan.observed.facts, planned.hosts
    if cluster := plan.hosts:
        hosts = desired_hosts(plan.cluster, cluster.secrets, cluster.addresses, facts, published.hosts, selected=facts).hosts
    # An image is built for the architecture of unreachable workers only once one of them is back.
    absent = {host.architecture for name, host in hosts.items() if name not in facts and host.architecture}
    after = replace(planned.recovered(), hosts=hosts)
    built = {service.image for service in services if service.image_build}
    for spec in (spec for spec in planned.specs.values() if spec.image in built and spec.architectures):
        after = after.with_spec(replace(spec, architectures=tuple(sorted(absent.union(spec.architectures)))))
    added = added_shortages(replace(after, specs=published.services).forecast().shortages, after.forecast().shortages)
    if added and services.source:
        file = services.source.name
        errors = [_shortage_error(s, added[s.name], after).render(file) for s in services if s.name in added]
        displaced = (
            f"{file}: {name} of {after.specs[name].app} would no longer fit: {s.describe()}" for name, s in added.items()
        )
        raise InputError(errors or list(displaced), f"{shortage_hint(added)}; nothing was changed")


def _shortage_error(service: Service, shortage: Shortage, workload: Workload) -> ValidationError:
    text = f"does not fit: {shortage.describe()}{describe_memory_owners(workload, shortage)}"
    if shortage.reason is not ShortageReason.MEMORY:
        return service.error_at((), text)
    if service.memory_mb:
        return service.error_at(("memory",), text)
    return service.error_at((), f"{text}; {shortage.request_mb} MiB is the default without `memory`")


def _revert_notes(current: Workload, settled: Workload) -> Iterator[str]:
    """Yield a note for each update that releases memory which its previous version could not get back."""
    running = {spec.name for specs in current.assignments.values() for spec in specs.values()}
    for name in sorted(running & current.specs.keys() & settled.specs.keys()):
        old, new = current.specs[name], settled.specs[name]
        if request_mb(new) < request_mb(old) and not new.is_job:
            reverted = settled.with_spec(replace(old, replicas=new.replicas))
            if shortage := reverted.forecast().shortages.get(name):
                yield f"a revert of {name} may not fit: {shortage.describe()}"


def _limit_notes(published: Published, planned: Workload) -> Iterator[str]:
    """Yield a note for each new or lower limit on running services whose real size is unknown."""
    before = {name: host.allocatable_mb for name, host in published.hosts.hosts.items()} if published.hosts else {}
    for name, host in sorted(planned.hosts.items()):
        assigned = {spec.name for spec in planned.assignments.get(name, {}).values()}
        unsized = sorted(s.name for s in planned.specs.values() if s.name in assigned and not s.memory_mb)
        if unsized and host.allocatable_mb and host.allocatable_mb < (before.get(name) or math.inf):
            yield (
                f"{name}: services will be limited to {host.allocatable_mb} MiB of memory in total; "
                f"check the usage of those without `memory`: {', '.join(unsized)}"
            )


def _outage_notes(current: Workload, planned: Workload) -> Iterator[str]:
    """Yield what the plan makes worse about the failure of a host, in a cluster whose other hosts are available."""
    if len(planned.hosts) < 2:
        return
    after = predict_outages(planned.settled())
    if not any(outage.impacts or outage.loses_quorum for outage in after.values()):
        return
    before = predict_outages(current.settled())
    hosts_by_text: dict[str, list[str]] = {}
    for host, impacts in worsened_impacts(before, after, current.specs).items():
        for text, impact in describe_impacts(impacts):
            # The primary chooses the host of a new volume only when its service starts.
            is_undecided = impact.cause in (Cause.VOLUME, Cause.POSTGRES) and impact.subject not in current.volume_hosts
            hosts_by_text.setdefault(text, []).append(
                "one host" if is_undecided or impact.cause is Cause.DEPENDENCY else host
            )
        if after[host].loses_quorum and before and not any(outage.loses_quorum for outage in before.values()):
            hosts_by_text.setdefault(Cause.QUORUM.reason, []).append(host)
    yield from (f"if {' or '.join(dict.fromkeys(hosts))} fails, {text}" for text, hosts in hosts_by_text.items())
