"""Choose the cluster's timing profile from the round trips of its links.

Each host records its profile, so a deploy measures only new and changed links. A measurement can move the cluster to a
more tolerant profile, but never back: a change restarts Consul on every host, and must not repeat near a limit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from nexus_agents.protocol.timing import LAN, PROFILES, TimingProfile

from ...common.errors import RefusedError
from ...common.formatting import join_truncated
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster
from ..facts.identity import HostIdentity
from .links import Link

MOST_TOLERANT = list(PROFILES.values())[-1]
_MAX_PAIRS_SHOWN = 3


@dataclass(frozen=True, slots=True)
class Distance:
    """The round trip between two hosts, in seconds."""

    hosts: tuple[str, ...]
    round_trip: float


def distances_of(links: Iterable[Link]) -> tuple[Distance, ...]:
    """Return the distance of each measured pair, longest first. Load only adds time, so the faster direction counts."""
    samples: dict[tuple[str, ...], list[float]] = {}
    for link in links:
        if link.round_trip is not None and link.round_trip >= 0:
            samples.setdefault(tuple(sorted((link.source, link.target))), []).append(link.round_trip)
    distances = (Distance(pair, min(values)) for pair, values in sorted(samples.items()))
    return tuple(sorted(distances, key=lambda distance: -distance.round_trip))


def beyond(profile: TimingProfile, distances: Iterable[Distance]) -> list[Distance]:
    """Return the distances that are too long for a profile."""
    return [distance for distance in distances if distance.round_trip > profile.max_round_trip]


def deployed_profile(identities: Iterable[HostIdentity]) -> TimingProfile | None:
    """Return the most tolerant profile that a host has, so that an interrupted change continues. None if none has one."""
    names = {identity.timing for identity in identities}
    return next((profile for profile in reversed(list(PROFILES.values())) if profile.name in names), None)


def choose_profile(cluster: Cluster, current: TimingProfile | None, distances: Collection[Distance]) -> TimingProfile:
    """Return the profile that hosts.yml sets, or else the first one from `current` on that covers the distances."""
    if cluster.timing:
        return PROFILES[cluster.timing]
    needed = max([(current or LAN).max_round_trip, *(distance.round_trip for distance in distances)])
    return next((profile for profile in PROFILES.values() if needed <= profile.max_round_trip), MOST_TOLERANT)


def check_distances(cluster: Cluster, distances: Iterable[Distance], members: Collection[str]) -> None:
    """Raise RefusedError if a joining host is too far away for every profile, unless hosts.yml sets the most tolerant.

    Links between `members`, the hosts that have already joined, are accepted: a running cluster must remain deployable.
    """
    too_far = [d for d in beyond(MOST_TOLERANT, distances) if any(host not in members for host in d.hosts)]
    if too_far and cluster.timing != MOST_TOLERANT.name:
        raise RefusedError(
            Refusal.HOSTS_TOO_DISTANT,
            f"the hosts are too far apart: {describe_excess(MOST_TOLERANT, too_far)}",
            f"use hosts in closer regions; to continue without the failover guarantees, set `timing: {MOST_TOLERANT.name}` "
            f"in {cluster.source.name}",
        )


def check_rollback_timing(host: str, previous: HostIdentity | None, current: HostIdentity | None) -> None:
    """Raise RefusedError if a rollback would restore another profile, because no later deploy would measure again."""
    if previous and current and current.timing != previous.timing:
        raise RefusedError(
            Refusal.ROLLBACK_CHANGES_TIMING,
            f"{host}: the previous generation has another timing profile ({previous.timing}, now {current.timing})",
            f"set `timing: {previous.timing}` in hosts.yml and deploy instead",
        )


def describe_profile(profile: TimingProfile) -> str:
    """Return a text such as `wan (round trips up to 200 ms)`."""
    return f"{profile.name} (round trips up to {profile.max_round_trip * 1000:.0f} ms)"


def describe_distances(distances: Iterable[Distance]) -> str:
    """Return a text such as `151 ms between a and c, 80 ms between b and c`."""
    texts = (f"{distance.round_trip * 1000:.0f} ms between {' and '.join(distance.hosts)}" for distance in distances)
    return join_truncated(texts, _MAX_PAIRS_SHOWN)


def describe_excess(profile: TimingProfile, distances: Iterable[Distance]) -> str:
    """Describe distances that are too long for a profile, with its limit."""
    limit = f"the {profile.name} timing profile supports up to {profile.max_round_trip * 1000:.0f} ms"
    return f"a round trip takes {describe_distances(distances)}, but {limit}"
