"""Compare versions of a service and build the spec for a rollback.

A version consists of the settings whose change replaces running instances. Replica counts, placement and secret values are
not part of it, and keep their current values after a rollback. A rolled-back version is recorded in `rolled_back_from`. As
long as services.yml still describes that version, a deploy keeps the previous one active.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.rollouts import Rollout
from nexus_agents.protocol.spec import (
    UNVERSIONED_KEYS,
    VARIANT_KEYS,
    NetworkMode,
    RolledBackVersion,
    ServiceSpec,
    content_hash,
)

# These are JSON keys. Versions are compared as JSON, so that new fields and those of a newer release need no code here.
_UNVERSIONED_FIELDS = UNVERSIONED_KEYS | {"secrets_digest"}
_ALWAYS_CURRENT_FIELDS = (
    _UNVERSIONED_FIELDS - VARIANT_KEYS - {"name", "revision", "check_host", "in_place", "exclusive", "rolled_back_from"}
)
# JSON key of a spec -> its key in services.yml, where that differs
YAML_KEYS = {
    "image_ids": "image",
    "memory_mb": "memory",
    "source_sha256": "source",
    "source_target": "source",
    "static_sha256": "static",
    "secret_env": "env",
    "https_ports": "scheme",
    "h2c_ports": "scheme",
    "restart_after": "check.restart_after",
    "internal": "networks",
}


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


def version_digest(spec: ServiceSpec) -> str:
    """Return a digest that identifies the version. It does not depend on the values of secrets."""
    return content_hash({key: value for key, value in to_data(spec).items() if key not in _UNVERSIONED_FIELDS})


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


def build_rollback_spec(current: ServiceSpec, before: ServiceSpec) -> ServiceSpec:
    """Return the spec that replaces the current version with the previous one. Repeating this changes nothing."""
    marker = current.rolled_back_from or RolledBackVersion(
        version=version_digest(current),
        image=current.image,
        image_ids=current.image_ids,
    )
    spec = with_current_settings(before, current)
    return spec if version_digest(spec) == marker.version else replace(spec, rolled_back_from=marker)


def without_rollback_marker(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec in the form that is stored as the previous version."""
    return replace(spec, rolled_back_from=None)


def find_rollback_blocker(current: ServiceSpec, before: ServiceSpec) -> str:
    """Return why the hosts can no longer run the previous version, or an empty string if they can."""
    if (current.network, current.networks, current.internal) != (before.network, before.networks, before.internal):
        return "it used different networks"  # a rollback must not undo isolation
    if current.hostname != before.hostname:  # another service may have that name now
        return "it used a different hostname"
    if current.port != before.port and current.network != NetworkMode.CLUSTER:
        return "it used a different port"
    if current.ports != before.ports:
        return "it used different ports"
    if (current.https_ports, current.h2c_ports) != (before.https_ports, before.h2c_ports):
        return "it used a different scheme"
    if _named_volumes(current) != _named_volumes(before):  # replicas and labels were validated for the current volumes
        return "it used different named volumes"
    return ""


def changed_version_keys(current: ServiceSpec, before: ServiceSpec) -> tuple[str, ...]:
    """Return the keys of services.yml in which two versions differ."""
    new, old = flatten_options(current), flatten_options(before)
    keys = sorted((new.keys() | old.keys()) - {*_UNVERSIONED_FIELDS, "home_paths"})
    return tuple(dict.fromkeys(YAML_KEYS.get(key, key) for key in keys if new.get(key) != old.get(key)))


def flatten_options(spec: ServiceSpec) -> dict[str, Any]:
    """Return the spec as JSON, with each container option as a top-level field, as in services.yml."""
    data: dict[str, Any] = to_data(spec)
    options: dict[str, Any] = data.pop("options", {})
    return data | options


def _named_volumes(spec: ServiceSpec) -> set[tuple[str, bool]]:
    return {(volume.source, volume.shared) for volume in spec.volumes if volume.is_named}


def _secret_usage(spec: ServiceSpec) -> tuple[dict[str, str], set[str]]:
    """Return what `secrets_digest` covers apart from the values: the variables, and the names of all secrets."""
    interpolated = {part.partition(":")[0] for parts in spec.secret_env.values() for part in parts[1::2]}
    return dict(spec.secrets), {*spec.secrets.values(), *spec.secret_files, *interpolated}
