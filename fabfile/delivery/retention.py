"""List the versions of services that hosts must be able to run: now, after a revert, or after a rollback."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TypeVar

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment, ReleaseAssignment
from nexus_agents.protocol.codec import decode, try_decode
from nexus_agents.protocol.rollouts import Rollout
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec

from ..common.errors import HostError
from ..config.model.service import Published
from ..config.model.versions import ServiceVersions
from ..consul_client.kv import KvStore, values_by_key
from ..ssh.remote import Remote

T = TypeVar("T")
# The KV prefixes that `parse_service_versions` needs besides the desired services.
VERSION_PREFIXES = (keys.ASSIGNMENTS, keys.ROLLOUTS, keys.PREVIOUS_VERSIONS, keys.APPROVED_VERSIONS)


def needed_specs(servers: Iterable[Remote]) -> tuple[ServiceSpec, ...] | None:
    """Read one spec per needed version. Returns None if they are unknown; nothing may be removed then."""
    versions = parse_service_versions(read_key_trees(servers, (keys.DESIRED_SERVICES, *VERSION_PREFIXES)) or {})
    return versions.specs if versions else None


def read_key_trees(servers: Iterable[Remote], prefixes: Iterable[str]) -> dict[str, bytes] | None:
    """Read the values below the prefixes in one transaction, by key. Returns None if no server responds."""
    try:
        return values_by_key(KvStore(servers).get_prefixes(prefixes))
    except HostError:
        return None


def parse_service_versions(values: Mapping[str, bytes]) -> ServiceVersions | None:
    """Parse KV values by key. Returns None if a record is unreadable, or Consul has no desired services."""

    def records(message_type: type[T], prefix: str) -> dict[str, T]:
        """Decode the records of the desired services. Those of a removed service retain nothing."""
        return {name: decode(message_type, values[prefix + name]) for name in desired.services if prefix + name in values}

    try:
        desired = decode(DesiredServices, values[keys.DESIRED_SERVICES])
        desired.require_complete()
        rollouts = records(Rollout, keys.ROLLOUTS)
        active = (
            *records(ServiceSpec, keys.APPROVED_VERSIONS).values(),
            *(record.previous for record in rollouts.values()),
            *_assigned_specs(values),
            *desired.services.values(),
        )
        return ServiceVersions(active, tuple(records(ServiceSpec, keys.PREVIOUS_VERSIONS).values()), rollouts)
    except (KeyError, ValueError):
        return None


def with_running_services(published: Published, values: Mapping[str, bytes]) -> Published:
    """If the published specs are lost or corrupt, list the assigned services as unreadable, so that they have an owner.

    `values` has the KV values by key, including the assignments.
    """
    if published.services or try_decode(DesiredServices, values.get(keys.DESIRED_SERVICES)) is not None:
        return published
    assignments = (try_decode(Assignment, value) for key, value in values.items() if key.startswith(keys.ASSIGNMENTS))
    return replace(published, unreadable={spec.name: spec.app for a in assignments if a for spec in a.services.values()})


def _assigned_specs(values: Mapping[str, bytes]) -> Iterator[ServiceSpec]:
    for key, value in values.items():
        host = key.removeprefix(keys.ASSIGNMENTS).partition("/")[0]
        if key == keys.assignment_key(host):
            assignment = decode(Assignment, value)
            assignment.require_complete()
            yield from assignment.services.values()
        elif key == keys.release_assignment_key(host):
            commands = decode(ReleaseAssignment, value)
            commands.require_complete()
            yield from (release.spec for release in commands.releases.values())
