"""List the versions of services that hosts must be able to run: now, after a revert, or after a rollback."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TypeVar

from . import keys
from .assignments import Assignment, ReleaseAssignment
from .codec import decode, from_data, to_data
from .rollouts import Rollout
from .spec import UNVERSIONED_KEYS, VARIANT_KEYS, DesiredServices, ServiceSpec, content_hash

# These are JSON keys. Versions are compared as JSON, so that new fields and those of a newer release need no code here.
UNVERSIONED_FIELDS = UNVERSIONED_KEYS | {"secrets_digest"}
_ALWAYS_CURRENT_FIELDS = (
    UNVERSIONED_FIELDS - VARIANT_KEYS - {"name", "revision", "check_host", "in_place", "exclusive", "rolled_back_from"}
)

T = TypeVar("T")
# The KV prefixes that `parse_service_versions` needs besides the desired services.
VERSION_PREFIXES = (keys.ASSIGNMENTS, keys.ROLLOUTS, keys.PREVIOUS_VERSIONS, keys.APPROVED_VERSIONS)


@dataclass(frozen=True, slots=True)
class ServiceVersions:
    """The versions whose sources, images, secrets and files the workers need. A version may be listed several times.

    Attributes:
        active: Those that the primary may start: the desired, assigned and approved ones, and the targets of reverts.
        previous: The targets of `service.rollback`.
        rollouts: The primary's records, by service. A record may belong to a revision that is no longer desired.
    """

    active: tuple[ServiceSpec, ...] = ()
    previous: tuple[ServiceSpec, ...] = ()
    rollouts: Mapping[str, Rollout] = field(default_factory=dict)

    @property
    def specs(self) -> tuple[ServiceSpec, ...]:
        """One spec per version."""
        return tuple({(s.name, s.revision, s.static_sha256): s for s in (*self.previous, *self.active)}.values())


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


def with_current_settings(previous: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return the spec of the `previous` version with the unversioned settings of `current`.

    It gets the current secret values if both use the same secrets, so that a rollback does not undo a rotation.
    """
    old = {key: value for key, value in to_data(previous).items() if key not in _ALWAYS_CURRENT_FIELDS}
    new = {key: value for key, value in to_data(current).items() if key in _ALWAYS_CURRENT_FIELDS}
    spec = from_data(ServiceSpec, old | new)
    if _secret_usage(previous) != _secret_usage(current):
        return replace(spec, secrets_digest=previous.secrets_digest)
    if spec.secrets_digest != previous.secrets_digest:
        return replace(spec, revision=content_hash(replace(spec, revision=""))[:12])
    return spec


def _secret_usage(spec: ServiceSpec) -> tuple[dict[str, str], set[str]]:
    """Return what `secrets_digest` covers apart from the values: the variables, and the names of all secrets."""
    interpolated = {part.partition(":")[0] for parts in spec.secret_env.values() for part in parts[1::2]}
    return dict(spec.secrets), {*spec.secrets.values(), *spec.secret_files, *interpolated}
