"""Decide whether a standby could take over. The primary, the plan and `doctor` share this rule. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from .capacity import can_run_on, missing_labels
from .codec import StrEnum
from .network import ClusterHost
from .spec import ServiceSpec


class Obstacle(StrEnum):
    """Why the services of standby volumes could not continue on the standby."""

    PAUSED = "paused"
    HELD = "held"
    DOWN = "down"
    DRAINED = "drained"
    FLAPPING = "flapping"
    UNSUITABLE = "unsuitable"
    MEMORY = "memory"
    VERSION = "version"
    QUORUM = "quorum"

    @property
    def reason(self) -> str:
        """A clause in which `it` is the standby."""
        return _REASONS[self]

    @property
    def is_fault(self) -> bool:
        """Whether it needs attention. The others are an operator's choice, or are reported as the failure of a host."""
        return self in (Obstacle.FLAPPING, Obstacle.UNSUITABLE, Obstacle.MEMORY, Obstacle.VERSION)


_REASONS = {
    Obstacle.PAUSED: "placement is paused",
    Obstacle.HELD: "a command is working on the volumes",
    Obstacle.DOWN: "it is down",
    Obstacle.DRAINED: "it is drained",
    Obstacle.FLAPPING: "it is flapping",
    Obstacle.UNSUITABLE: "it lacks the labels or the architecture that the services need",
    Obstacle.MEMORY: "it lacks the memory for the services",
    Obstacle.VERSION: "it lacks an image or a file that the services need",
    Obstacle.QUORUM: "the managers would have no quorum without one of the two hosts",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeoverFacts:
    """The two hosts of an application's standby volumes, and the cluster around them. The collections have host names.

    Attributes:
        specs: The services and jobs that use the volumes.
        fits: Whether the standby has the memory for those services.
        has_versions: Whether it has their images, sources and files.
    """

    active: str
    standby: str
    specs: Collection[ServiceSpec]
    hosts: Mapping[str, ClusterHost]
    down: Collection[str] = ()
    drained: Collection[str] = ()
    paused: Collection[str] = ()
    flapping: Collection[str] = ()
    is_held: bool = False
    fits: bool = True
    has_versions: bool = True


def find_obstacle(facts: TakeoverFacts) -> Obstacle | None:
    """Return what prevents a takeover now or, while the active host is up, what would prevent one if it failed."""
    name, host = facts.standby, facts.hosts.get(facts.standby)
    obstacles = {
        Obstacle.PAUSED: facts.active in facts.paused or name in facts.paused,
        Obstacle.HELD: facts.is_held,
        Obstacle.DOWN: host is None or "worker" not in host.roles or name in facts.down,
        Obstacle.DRAINED: name in facts.drained,
        Obstacle.FLAPPING: name in facts.flapping,
        Obstacle.UNSUITABLE: host is not None and not all(_suits(spec, name, host) for spec in facts.specs),
        Obstacle.MEMORY: not facts.fits,
        Obstacle.VERSION: not facts.has_versions,
        Obstacle.QUORUM: facts.active not in facts.down and not _survives_either_host(facts),
    }
    return next((obstacle for obstacle, applies in obstacles.items() if applies), None)


def _suits(spec: ServiceSpec, name: str, host: ClusterHost) -> bool:
    return not missing_labels(spec.labels, name, host.labels) and can_run_on(spec.architectures, host.architecture)


def _survives_either_host(facts: TakeoverFacts) -> bool:
    """Only a primary can promote the standby, or release the active host from its lease after the standby has failed."""
    managers = {name for name, host in facts.hosts.items() if "manager" in host.roles}
    live = managers.difference(facts.down)
    return not managers or all(2 * len(live - {name}) > len(managers) for name in (facts.active, facts.standby))
