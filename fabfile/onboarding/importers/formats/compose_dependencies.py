"""Convert Compose's `depends_on`.

`service_started` and `service_healthy` both become a wait for a healthy service. `compose_jobs` has already turned the
targets of `service_completed_successfully` into release commands or jobs, which cannot be dependencies.
"""

from __future__ import annotations

from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter
from typing import Any

from ..model import ServiceDraft, as_mapping
from ..values import as_list, is_false


def required_dependencies(service: Any) -> list[str]:
    """Return the Compose names in a service's `depends_on`, except those with `required: false`."""
    value = as_mapping(service).get("depends_on")
    entries = as_mapping(value) or {name: None for name in as_list(value) if isinstance(name, str)}
    return [name for name, entry in entries.items() if not is_false(as_mapping(entry).get("required"))]


def apply_dependencies(
    drafts: Mapping[str, ServiceDraft], services: Mapping[str, Any], release_owners: Mapping[str, str]
) -> None:
    """Set `depends_on` of each draft. All arguments use the Compose names.

    Args:
        services: The Compose service definitions.
        release_owners: One-off service -> the service whose release command it became.
    """
    declared = {name: required_dependencies(services[name]) for name in drafts}
    one_off = {name for name, draft in drafts.items() if name in release_owners or "schedule" in draft.keys}
    for job, owner in release_owners.items():
        declared[owner].append(job)
    # A service that waited for a one-off service also waited for the dependencies of that one.
    through_one_off = {name: declared[name] for name in one_off}
    graph: dict[str, list[str]] = {name: [] for name in drafts if name not in release_owners}
    awaited = {name: reachable(declared[name], through_one_off) for name in graph}
    edges = [(name, other) for name in graph for other in awaited[name] if other in drafts and other not in one_off]
    edges += [
        (name, release_owners[job])
        for name in graph
        for job in awaited[name]
        if job in release_owners and not _shares_release(drafts[name], drafts[release_owners[job]])
    ]
    has_cycle = _has_cycle([(name, other) for name, other in edges if name != other])  # rare, and slower to resolve
    for name, other in dict.fromkeys(edges):
        if name not in (reachable([other], graph) if has_cycle else [other]):
            graph[name].append(other)
        elif name != other:
            drafts[name].note_unsupported("depends_on", f"does not wait for {drafts[other].name}, which waits for it")
    for name, dependencies in graph.items():
        if dependencies:
            drafts[name].keys["depends_on"] = [drafts[other].name for other in dependencies]
        elif "depends_on" in as_mapping(services[name]):
            drafts[name].note_ignored("depends_on")
        for other in (other for other in declared[name] if other not in services):
            drafts[name].note_unsupported("depends_on", f"{other} is not defined in this file")


def reachable(start: list[str], graph: Mapping[str, list[str]]) -> list[str]:
    """Return the names in `start` and all that they depend on, directly or indirectly."""
    found = list(dict.fromkeys(start))
    seen = set(found)
    for name in found:  # also visits the names that are appended
        added = [other for other in dict.fromkeys(graph.get(name, ())) if other not in seen]
        seen.update(added)
        found += added
    return found


def _has_cycle(edges: list[tuple[str, str]]) -> bool:
    sorter: TopologicalSorter[str] = TopologicalSorter()
    for name, other in edges:
        sorter.add(name, other)
    try:
        sorter.prepare()
    except CycleError:
        return True
    return False


def _shares_release(draft: ServiceDraft, owner: ServiceDraft) -> bool:
    """Return whether the service waits for the owner's release command without `depends_on`."""
    return all(draft.keys.get(key) == owner.keys.get(key) for key in ("image", "build", "source"))
