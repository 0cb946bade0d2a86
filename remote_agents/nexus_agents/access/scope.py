"""Describe an application for the gates of the workers and load balancers, which cannot read its specs."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from ..protocol import keys
from ..protocol.access import Scope, ServiceScope
from ..protocol.access_rules import operator_only_reason
from ..protocol.backups import BackupPolicies
from ..protocol.delivery import CATALOG_INPUTS, Artifact, ArtifactKind, Catalog, list_needs, parse_catalog
from ..protocol.images import WORKER_BUILD_TAG, full_repository
from ..protocol.network import ClusterHost
from ..protocol.spec import ServiceSpec
from ..protocol.view import KvView

SCOPE_INPUTS = (*CATALOG_INPUTS, keys.DESIRED_HOSTS, keys.BACKUP_POLICIES)


def build_scope(own: KvView, everything: KvView) -> Scope:
    """Return the scope, given the SCOPE_INPUTS as the application's key sees them and as they are."""
    catalog = parse_catalog(own) or Catalog(desired={})
    services = {name: _describe(spec) for name, spec in catalog.desired.items()}
    repositories = {name for service in services.values() for name in service.repositories}
    policies = (own.get(keys.BACKUP_POLICIES) or BackupPolicies()).volumes
    return Scope(
        services=services,
        artifacts=list_artifacts(catalog, own),
        retained_images=tuple(sorted(image for image in _all_images(everything) if full_repository(image) in repositories)),
        archives={volume: policy.destinations for volume, policy in policies.items() if policy.continuous},
        hosts={
            name: ClusterHost(address=host.address, roles=host.roles, architecture=host.architecture)
            for name, host in _hosts(own).items()
        },
    )


def list_artifacts(catalog: Catalog, own: KvView) -> tuple[Artifact, ...]:
    """Return the images, sources and static files that any host needs, and that have a digest to verify."""
    needed = (need.artifact for need in list_needs(replace(catalog, routes=()), _hosts(own)))
    built = (artifact for artifact in needed if artifact.build and artifact.kind != ArtifactKind.FILE)
    return tuple(dict.fromkeys(a for a in built if a.digest or WORKER_BUILD_TAG not in a.build))


def _hosts(values: KvView) -> dict[str, ClusterHost]:
    return dict(listed.hosts) if (listed := values.get(keys.DESIRED_HOSTS)) else {}


def _describe(spec: ServiceSpec) -> ServiceScope:
    return ServiceScope(
        is_changeable=not operator_only_reason(spec),
        is_member=spec.is_member,
        repositories=tuple(full_repository(image) for image in (spec.image, spec.release_image) if image),
        assets=spec.assets or "",
    )


def _all_images(values: KvView) -> set[str]:
    """Return the images in the specs of all applications. Decoding those would take far longer."""
    images: set[str] = set()

    def collect(fields: Any) -> Any:
        found: Iterable[object] = (fields.get("image"), fields.get("release_image")) if "revision" in fields else ()
        images.update(image for image in found if isinstance(image, str))
        return fields

    for value in values.raw.values():
        try:
            json.loads(value, object_hook=collect)
        except ValueError:
            continue
    return images
