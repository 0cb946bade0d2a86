"""Check the host paths that a deploy mounts or unmounts."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from ..common.errors import InputError, ValidationError
from ..config.model.cluster import Cluster
from ..config.model.service import Published, Services
from ..session.console.output import print_warnings
from ..session.context import Session
from ..session.facts.model import Facts
from ..session.ssh.fleet import for_each_host

_LIST_MISSING = 'for path; do [ -e "$path" ] || printf "%s\\n" "$path"; done'
# The same deploy may install the program that creates such a path, such as Docker's socket.
_SYSTEM_DIRECTORIES = ("/etc/", "/run/", "/usr/", "/var/lib/", "/var/log/", "/var/run/")


@dataclass(frozen=True, slots=True)
class MissingPaths:
    """The added and removed host paths that each reachable worker lacks, and those that no worker has."""

    by_host: Mapping[str, Collection[str]] = field(default_factory=dict)
    everywhere: frozenset[str] = frozenset()


def check_host_paths(session: Session, services: Services, facts: Mapping[str, Facts], published: Published) -> MissingPaths:
    """Look for the added and removed host paths on the reachable workers.

    Raises:
        InputError: None of a service's workers has its new path. If only some lack it, that is a warning.
    """
    deployed = (spec for spec in published.services.values() if spec.app == services.app)
    old, new = ({(s.name, v.source) for s in specs for v in s.volumes if not v.is_named} for specs in (deployed, services))
    if not (paths := sorted({path for _, path in old ^ new})):
        return MissingPaths()
    workers, argv = session.cluster.hosts_with_role("worker"), ["sh", "-c", _LIST_MISSING, "sh", *paths]
    results, _ = for_each_host(session.select(h for h in workers if h.name in facts), lambda r: r.run(argv, repeat=True))
    missing = {host: result.stdout.decode("utf-8", "replace").splitlines() for host, result in results.items()}
    unprepared = {host for host in missing if facts[host].current is None or facts[host].docker != "ready"}
    certain = {h: [p for p in missing[h] if not (h in unprepared and p.startswith(_SYSTEM_DIRECTORIES))] for h in missing}
    problems = list(_find_problems(session.cluster, services, certain))
    if errors := [error.render(services.file_name) for error, is_everywhere in problems if is_everywhere]:
        raise InputError(errors, "create it there, or use a named volume, as in data:/data; nothing was changed")
    print_warnings(f"{error.render(services.file_name)}; create it, or set labels" for error, _ in problems)
    return MissingPaths(certain, frozenset(p for p in paths if all(p in missing.get(host.name, ()) for host in workers)))


def _find_problems(
    cluster: Cluster, services: Services, missing: Mapping[str, Collection[str]]
) -> Iterator[tuple[ValidationError, bool]]:
    """Yield an error for each mount that a worker of its service lacks, and whether all of them lack it."""
    for service in services:
        eligible = [host.name for host in cluster.hosts if service.can_run_on(host)]
        suitable = [host for host in eligible if not any(m.source in missing.get(host, ()) for m in service.volumes)]
        if suitable and service.written_host_paths and not (service.replicas.all or service.pinned_volumes):
            continue  # the deploy ties it to workers that have its paths
        for path in (mount.source for mount in service.volumes):
            if hosts := [host for host in eligible if path in missing.get(host, ())]:
                error = service.error_at(service.volume_key(path), f"{path} does not exist on {', '.join(hosts)}")
                yield error, hosts == eligible
