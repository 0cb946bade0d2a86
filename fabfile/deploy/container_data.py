"""Find the databases and uploads that a change would delete, because they are in a container and outside every volume."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import ServiceSpec

from ..common.errors import HostError, parsing_host_data
from ..common.formatting import join_truncated, sanitize_line
from ..common.scripts import load_python_script
from ..console.activity import Activity
from ..console.output import print_warnings
from ..facts.model import Facts
from ..placement.capacity import Workload
from ..ssh.errors import checked
from ..ssh.fleet import Fleet, for_each_host
from ..ssh.remote import Remote
from ..volumes.risks import DataRisk, RiskKind
from .plan.model import ApplicationPlan

_MAX_NAMES = 3
_SCAN_TIMEOUT = 660.0  # seconds for one container; the program on the host gives up earlier
_MAX_PATH_LENGTH = 200


@dataclass(frozen=True, slots=True)
class ContainerData:
    """The printable paths of the data that a container has outside its volumes. The lists may be truncated."""

    databases: tuple[str, ...] = ()
    uploads: tuple[str, ...] = ()
    errors: tuple[str, ...] = ()  # why it could not be scanned


Findings = Mapping[str, Mapping[str, ContainerData]]  # by worker and container


def replaced_specs(plan: ApplicationPlan, assigned: Iterable[ServiceSpec] = ()) -> Iterator[ServiceSpec]:
    """Yield the deployed specs of the services that may lose an instance: by an update, a removal, scaling or a move.

    The `assigned` specs stand in for those that are not published, as after a snapshot restore.
    """
    updated = plan.updated_services
    for old in (*plan.before.specs.values(), *(spec for spec in assigned if spec.name in plan.before.unreadable)):
        new = plan.after.specs.get(old.name)
        is_updated = old.name in updated or (new and new.revision != old.revision)
        if new is None or is_updated or not new.labels.items() <= old.labels.items() or scales_down(old, new):
            yield old


def scales_down(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether `new` may have fewer instances than `old`."""
    return not new.replicas.all and (old.replicas.all or new.replicas.max < old.replicas.max)


def fetch_container_risks(
    fleet: Fleet, facts: Mapping[str, Facts], specs: Collection[ServiceSpec], assigned: Mapping[str, Collection[str]]
) -> tuple[DataRisk, ...]:
    """Scan these services' containers on the reachable workers. Warn of uploads, and return the risks to databases.

    Args:
        assigned: The hosts of each service. A failure of any other host is no risk for it.
    """
    workers = [host.name for host in fleet.cluster.hosts_with_role("worker") if host.name in facts]
    return _scan(fleet, workers, {spec.name: assigned.get(spec.name, ()) for spec in specs if _needs_scan(spec)})


def fetch_instance_risks(
    fleet: Fleet, workload: Workload, *, service: str = "", hosts: Collection[str] | None = None
) -> tuple[DataRisk, ...]:
    """Return the risks of stopping the assigned instances of one service or all, on some hosts or all. Warn of uploads.

    Dead hosts are skipped. A live one that cannot be inspected, even because hosts.yml lacks it, is a risk.
    """
    selected = set(workload.assignments if hosts is None else hosts) - workload.dead
    assigned: dict[str, set[str]] = {}
    for host in selected:
        for spec in workload.assignments.get(host, {}).values():
            if service in ("", spec.name) and _needs_scan(spec):
                assigned.setdefault(spec.name, set()).add(host)
    return _scan(fleet, sorted(set().union(*assigned.values())), assigned)


def _needs_scan(spec: ServiceSpec) -> bool:
    """A managed database has all of its data in its volume."""
    return bool(spec.image) and not (spec.is_job or spec.engine)


def _scan(fleet: Fleet, workers: Collection[str], assigned: Mapping[str, Collection[str]]) -> tuple[DataRisk, ...]:
    if not (services := {keys.instance_id(name): name for name in assigned}):
        return ()
    with Activity("scanning containers for data outside their volumes"):
        remotes = [remote for remote in fleet if remote.host.name in workers]
        found, errors = for_each_host(remotes, lambda remote: _find_data(remote, list(services)))
    errors += [HostError(host, f"not in {fleet.cluster.source.name}") for host in workers if host not in fleet.remotes]
    for error in errors:
        affected = (prefix for prefix, name in services.items() if error.host in assigned[name])
        found[error.host] = dict.fromkeys(affected, ContainerData(errors=(error.short_reason,)))
    print_warnings(upload_warnings(services, found))
    return container_risks(services, found)


def container_risks(services: Mapping[str, str], found: Findings) -> tuple[DataRisk, ...]:
    """Return a risk for each service that has a database in a container, or a container that could not be scanned.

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
        if places := {place: data.databases for place, data in own.items() if data.databases}:
            # A saved plan compares the message, so only the hint names the containers, which can move.
            names = join_truncated(sorted({path for paths in places.values() for path in paths}), _MAX_NAMES)
            message = f"{service} would lose a database that is outside every volume: {names}"
            hint = f"to keep it, copy it from {join_truncated(places, _MAX_NAMES)} into a new volume before you accept"
            risks.append(DataRisk(RiskKind.NO_VOLUME, (service,), message, f"{hint}: docs/guides/data-risks.md"))
        elif errors := [f"{place}: {error}" for place, data in own.items() for error in data.errors]:
            message = f"{service} could not be checked for a database outside its volumes"
            causes = join_truncated(errors, _MAX_NAMES)
            risks.append(DataRisk(RiskKind.UNSCANNED, (service,), message, f"{causes}; try again, or accept if it has none"))
    return tuple(risks)


def upload_warnings(services: Mapping[str, str], found: Findings) -> Iterator[str]:
    """Yield a warning per service with uploads in a container. They are no risk, because an extension is weak evidence."""
    for prefix, service in sorted(services.items()):
        examples = [
            f"{path} in {container} on {host}"
            for host, containers in found.items()
            for container, data in containers.items()
            if container.partition(".")[0] == prefix
            for path in data.uploads
        ]
        if examples:
            loss = f"{service} would lose new pictures or documents that are outside every volume"
            yield f"{loss}, such as {min(examples)}; to keep them, see docs/guides/uploads.md"


def _find_data(remote: Remote, containers: list[str]) -> dict[str, ContainerData]:
    """Return the data by container. Raises HostError."""
    script = f"{load_python_script('find_databases')}\nmain({containers!r})\n"
    result = checked(remote.host, remote.run(["python3", "-I", "-"], [script.encode()], _SCAN_TIMEOUT, repeat=True))
    with parsing_host_data(remote.host.name, "the list of databases"):
        return {
            _printable(name): ContainerData(**{kind: tuple(map(_printable, paths)) for kind, paths in data.items()})
            for name, data in json.loads(result.stdout).items()
        }


def _printable(name: str) -> str:
    return sanitize_line(name[:_MAX_PATH_LENGTH].encode(errors="replace").decode())
