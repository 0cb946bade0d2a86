"""Find the databases and uploads that a change would delete, because they are in a container and outside every volume."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Iterator, Mapping

from nexus_agents.protocol import calls, naming
from nexus_agents.protocol.call_messages import ContainerData, ContainerScan
from nexus_agents.protocol.capacity import HOST_LABEL, named_hosts
from nexus_agents.protocol.spec import ServiceSpec

from ..common.errors import HostError
from ..common.formatting import join_truncated, sanitize_line
from ..config.placement.capacity import Workload
from ..session.console.activity import Activity
from ..session.context import Session
from ..session.facts.model import Facts
from ..session.ssh.fleet import for_each_host
from ..session.ssh.host_call import call
from ..session.ssh.remote import Remote
from ..storage.volumes.risks import DataRisk, RiskKind
from .plan.model import ApplicationPlan

_MAX_NAMES = 3
_MAX_PATH_LENGTH = 200


Findings = Mapping[str, Mapping[str, ContainerData]]  # by worker and container


def replaced_specs(
    plan: ApplicationPlan, assigned: Iterable[ServiceSpec], hosts: Mapping[str, Collection[str]]
) -> Iterator[ServiceSpec]:
    """Yield the deployed specs of the services that may lose an instance: by an update, a removal, scaling or a move.

    Args:
        assigned: They stand in for the specs that are not published, as after a snapshot restore.
        hosts: The current hosts of each service.
    """
    updated = plan.updated_services
    for old in (*plan.before.specs.values(), *(spec for spec in assigned if spec.name in plan.before.unreadable)):
        new = plan.after.specs.get(old.name)
        is_updated = old.name in updated or (new and new.revision != old.revision)
        if new is None or is_updated or _may_move(old, new, hosts.get(old.name, ())) or scales_down(old, new):
            yield old


def _may_move(old: ServiceSpec, new: ServiceSpec, hosts: Collection[str]) -> bool:
    added = {key for key, _ in new.labels.items() - old.labels.items()}
    return bool(added) and not (added == {HOST_LABEL} and named_hosts(new.labels).issuperset(hosts))


def scales_down(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether `new` may have fewer instances than `old`."""
    return not new.replicas.all and (old.replicas.all or new.replicas.max < old.replicas.max)


def fetch_container_risks(
    session: Session,
    facts: Mapping[str, Facts],
    specs: Collection[ServiceSpec],
    assigned: Mapping[str, Collection[str]],
    successors: Iterable[ServiceSpec] = (),
) -> tuple[DataRisk, ...]:
    """Scan these services' containers on the reachable workers, and return the risks to their databases and uploads.

    Args:
        assigned: The hosts of each service. A failure of any other host is no risk for it.
        successors: The specs that replace them. A directory in their `tmpfs` is declared to be disposable.
    """
    workers = [host.name for host in session.cluster.hosts_with_role("worker") if host.name in facts]
    disposable = {spec.name: [entry.partition(":")[0] for entry in spec.options.tmpfs] for spec in successors}
    return _scan(
        session, workers, {spec.name: assigned.get(spec.name, ()) for spec in specs if _needs_scan(spec)}, disposable
    )


def fetch_instance_risks(
    session: Session, workload: Workload, *, service: str = "", hosts: Collection[str] | None = None
) -> tuple[DataRisk, ...]:
    """Return the risks of stopping the assigned instances of one service or all, on some hosts or all.

    Dead hosts are skipped. A live one that cannot be inspected, even because hosts.yml lacks it, is a risk.
    """
    selected = set(workload.assignments if hosts is None else hosts) - workload.dead
    assigned: dict[str, set[str]] = {}
    for host in selected:
        for spec in workload.assignments.get(host, {}).values():
            if service in ("", spec.name) and _needs_scan(spec):
                assigned.setdefault(spec.name, set()).add(host)
    return _scan(session, sorted(set().union(*assigned.values())), assigned, {})


def _needs_scan(spec: ServiceSpec) -> bool:
    """A managed database has all of its data in its volume."""
    return bool(spec.image) and not (spec.is_job or spec.engine)


def _scan(
    session: Session, workers: Collection[str], assigned: Mapping[str, Collection[str]], disposable: Mapping[str, list[str]]
) -> tuple[DataRisk, ...]:
    if not (services := {naming.instance_id(name): name for name in assigned}):
        return ()
    skipped = {prefix: disposable.get(name, []) for prefix, name in services.items()}
    with Activity("scanning containers for data outside their volumes"):
        remotes = [remote for remote in session if remote.host.name in workers]
        found, errors = for_each_host(remotes, lambda remote: _find_data(remote, skipped))
    errors += [HostError(host, f"not in {session.cluster.source.name}") for host in workers if host not in session.remotes]
    for error in errors:
        affected = (prefix for prefix, name in services.items() if error.host in assigned[name])
        found[error.host] = dict.fromkeys(affected, ContainerData(errors=(error.short_reason,)))
    return container_risks(services, found)


def container_risks(services: Mapping[str, str], found: Findings) -> tuple[DataRisk, ...]:
    """Return a risk for each service that has data in a container, or a container that could not be scanned.

    Args:
        services: The service names by container name, without a slot.
    """
    risks = []
    for prefix, service in sorted(services.items()):
        own = {
            f"{container} on {host}": data
            for host, containers in found.items()
            for container, data in sorted(containers.items())
            if container.partition(".")[0] == prefix
        }
        if with_data := {place: data for place, data in own.items() if data.databases or data.uploads}:
            risks.append(_no_volume_risk(service, with_data))
        elif errors := [f"{place}: {error}" for place, data in own.items() for error in data.errors]:
            message = f"{service} could not be checked for data outside its volumes"
            causes = join_truncated(errors, _MAX_NAMES)
            risks.append(DataRisk(RiskKind.UNSCANNED, (service,), message, f"{causes}; try again, or accept if it has none"))
    return tuple(risks)


def _no_volume_risk(service: str, places: Mapping[str, ContainerData]) -> DataRisk:
    """Describe the data in a service's containers.

    A saved plan compares the message, so only the hint names the containers, which can move. Uploads are
    named by their directories.
    """
    databases = sorted({path for data in places.values() for path in data.databases})
    uploads = sorted({path for data in places.values() for path in data.uploads})
    directories = sorted({posixpath.join(posixpath.dirname(path), "") for path in uploads})
    what = (
        "a database and uploads that are"
        if databases and uploads
        else "a database that is"
        if databases
        else "uploads that are"
    )
    message = f"{service} would lose {what} outside every volume: {join_truncated([*databases, *directories], _MAX_NAMES)}"
    hint = f"copy the data from {join_truncated(places, _MAX_NAMES)} into a new volume, and then accept"
    if not databases:
        hint += "; for disposable files, use `tmpfs`"
    return DataRisk(RiskKind.NO_VOLUME, (service,), message, f"{hint}: docs/reference/data-risks.md")


def _find_data(remote: Remote, containers: Mapping[str, list[str]]) -> dict[str, ContainerData]:
    """Return the printable data by container. `containers` has the directories to skip in each. Raises HostError."""
    return {
        _printable(name): ContainerData(
            _all_printable(data.databases), _all_printable(data.uploads), _all_printable(data.errors)
        )
        for name, data in call(remote, calls.FIND_DATABASES, ContainerScan(containers)).items()
    }


def _all_printable(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(map(_printable, texts))


def _printable(name: str) -> str:
    return sanitize_line(name[:_MAX_PATH_LENGTH].encode(errors="replace").decode())
