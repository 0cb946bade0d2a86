"""Decide which release commands each service waits for.

Services that share a source or an image expect the same database schema, so a migration that one of them declares applies
to all. The result is `ServiceSpec.awaited_releases`, which the primary enforces.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from dataclasses import replace
from graphlib import TopologicalSorter
from typing import Literal

from nexus_agents.protocol.spec import DEFAULT_RELEASE_TIMEOUT

from ..model.service import Service

# The worker sets these, with a different value for each service.
_SERVICE_VARIABLE = re.compile(r"\b(NEXUS_SERVICE|NEXUS_INSTANCE|PORT)\b")

_Step = tuple[Literal["release", "start"], str]  # with the name of a service


def link_releases(services: Sequence[Service]) -> tuple[Service, ...]:
    """Return the services with `awaited_releases` set, and without the release commands that another service runs.

    `depends_on` must be valid. No wait is added that would form a cycle with it.
    """
    by_name = {service.name: service for service in services}
    order = _StepOrder(services)
    owners: list[Service] = []
    # Dependencies come first, and the order in the file has no effect on any revision.
    for name in TopologicalSorter({name: by_name[name].depends_on for name in sorted(by_name)}).static_order():
        service = by_name[name]
        if not service.release:
            continue
        owner = next((other for other in owners if _is_same_release(service, other)), None)
        if owner and order.try_add(name, owner.name):
            by_name[name] = _without_release(service)
            inherited = order.inherit_dependencies(owner.name, service.depends_on)
            by_name[owner.name] = replace(by_name[owner.name], depends_on=inherited)
        else:
            owners.append(service)
    for owner in owners:
        for name, service in sorted(by_name.items()):
            if name != owner.name and shares_code(service, owner) and not _is_backend_of(service, owner):
                order.try_add(name, owner.name)
    return tuple(
        replace(service, awaited_releases=awaited) if (awaited := order.awaited_releases(name)) else service
        for name, service in by_name.items()
    )


class _StepOrder:
    """The steps of a deploy, each with the steps that it waits for."""

    def __init__(self, services: Sequence[Service]) -> None:
        self._waits: dict[_Step, set[_Step]] = {}
        for service in services:
            self._waits["release", service.name] = {("start", name) for name in service.depends_on}
            self._waits["start", service.name] = {("release", service.name)}

    def try_add(self, service: str, owner: str) -> bool:
        """Make a service wait for the release command of `owner`. Return False if that command waits for the service."""
        return self._add(("start", service), ("release", owner))

    def inherit_dependencies(self, owner: str, dependencies: Sequence[str]) -> tuple[str, ...]:
        """Make a release command wait for the dependencies of its duplicate too. Return all that it waits for."""
        for name in dependencies:
            self._add(("release", owner), ("start", name))
        return tuple(sorted(name for _, name in self._waits["release", owner]))

    def _add(self, step: _Step, awaited: _Step) -> bool:
        needed, found = set[_Step](), {awaited}
        while found:
            needed |= found
            found = {earlier for later in found for earlier in self._waits[later]} - needed
        if step not in needed:
            self._waits[step].add(awaited)
        return step not in needed

    def awaited_releases(self, service: str) -> tuple[str, ...]:
        return tuple(sorted(owner for _, owner in self._waits["start", service] if owner != service))


def shares_code(one: Service, other: Service) -> bool:
    """Return whether both have the same source, image or build. The targets of a build may differ."""
    if one.source or other.source:  # an image is then only the runtime
        return bool(one.source and other.source and posixpath.normpath(one.source) == posixpath.normpath(other.source))
    if one.image_build and other.image_build:
        return replace(one.image_build, target="") == replace(other.image_build, target="")
    if one.image or other.image:
        return (one.image or "").removesuffix(":latest") == (other.image or "").removesuffix(":latest")
    return bool(one.release) and one.release == other.release  # a program that is installed on the hosts


def _is_same_release(one: Service, other: Service) -> bool:
    """Return whether one run is enough for both. Any variable may select a database, so all inputs must be equal."""
    if _SERVICE_VARIABLE.search(" ".join(one.release)):
        return False
    return shares_code(one, other) and _release_inputs(one) == _release_inputs(other)


def _release_inputs(service: Service) -> object:
    return (
        (service.release, service.release_image, service.release_target, service.release_timeout),
        (service.options.entrypoint, service.working_dir, service.user, service.source_build),
        service.image_build or (service.image or "").removesuffix(":latest"),
        (service.env, service.secrets, service.secret_env, service.secret_files, service.secret_paths),
        (
            service.files,
            service.volumes,
            service.networks,
            service.options.extra_hosts,
            service.options.dns,
            service.hostname,
        ),
        service.labels if service.volumes or service.uses_host_ports else None,  # each host may have its own data
    )


def _without_release(service: Service) -> Service:
    return replace(service, release=(), release_image=None, release_target="", release_timeout=DEFAULT_RELEASE_TIMEOUT)


def _is_backend_of(service: Service, owner: Service) -> bool:
    """Return whether the release command of `owner` appears to connect to the service, even without `depends_on`.

    A migration may use the image of its database for the client program. The database must not wait for it.
    """
    if service.routed or service.is_job or owner.name in service.depends_on:
        return False
    if not (service.port or service.ports or service.command is None):
        return False
    settings = (*owner.release, *owner.env.values(), *(part for parts in owner.secret_env.values() for part in parts))
    is_named = not {service.name, *service.aliases}.isdisjoint(re.findall(r"[\w-]+", " ".join(settings)))
    has_own_data = not set(service.pinned_volumes) <= set(owner.pinned_volumes)
    return is_named or (has_own_data and not (service.source or service.image_build))
