"""The timing profiles, and how measured round trips choose one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.operations import cluster_guarantees
from fabfile.common.refusals import Refusal
from fabfile.session.network.links import Link
from fabfile.session.network.timing import Distance, check_distances, choose_profile, distances_of
from nexus_agents.balancer.caddy.config import build_config, encode
from nexus_agents.protocol.call_messages import LinkState
from nexus_agents.protocol.timing import LAN, PROFILES, WAN, TimingProfile
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER


@pytest.mark.parametrize("profile", PROFILES.values(), ids=PROFILES)
def test_timers_cover_the_longest_round_trip(profile: TimingProfile) -> None:
    round_trip = profile.max_round_trip
    assert 2 * round_trip <= profile.probe_timeout <= profile.probe_interval - 2 * round_trip
    assert 0.1 * profile.raft_multiplier + 2 * round_trip < min(profile.last_contact, 0.5 * profile.raft_multiplier)


@pytest.mark.parametrize(
    ("current", "round_trip", "expected"),
    [(None, 0.001, LAN), (None, 0.03, LAN), (None, 0.031, WAN), (LAN, 0.15, WAN), (WAN, 0.001, WAN), (LAN, 0.9, WAN)],
)
def test_longest_round_trip_only_raises_the_profile(
    current: TimingProfile | None, round_trip: float, expected: TimingProfile
) -> None:
    assert choose_profile(CLUSTER, current, [Distance(("a", "b"), 0.001), Distance(("a", "c"), round_trip)]) == expected


@pytest.mark.parametrize("claimed", [0.9, None, -1.0, float("nan")])
def test_busy_or_faulty_host_does_not_change_a_distance(claimed: float | None) -> None:
    links = [Link("b", "a", LinkState.UP, "", claimed), Link("a", "b", LinkState.UP, "", 0.002)]
    assert distances_of(links) == (Distance(("a", "b"), 0.002),)


def test_distant_host_is_refused_only_while_it_joins_unless_wan_is_configured() -> None:
    distances = [Distance(("a", "c"), 0.312)]
    with refused(Refusal.HOSTS_TOO_DISTANT) as caught:
        check_distances(CLUSTER, distances, members=["a"])
    assert "312 ms between a and c" in caught.value.message
    check_distances(CLUSTER, distances, members=["a", "c"])
    check_distances(replace(CLUSTER, timing="wan"), distances, members=[])
    with refused(Refusal.HOSTS_TOO_DISTANT):
        check_distances(replace(CLUSTER, timing="lan"), distances, members=["a"])


def test_forwarded_acme_challenge_survives_a_lost_syn() -> None:
    settings = {"http_port": 80, "https_port": 443, "access_log": "/log", "peers": ["192.0.2.1:80"], "timing": "wan"}
    assert b'"dial_timeout":"1.5s"' in encode(build_config([], settings))


def test_distance_relaxes_only_the_handover_guarantees() -> None:
    near, far = cluster_guarantees(CLUSTER, LAN), cluster_guarantees(CLUSTER, WAN)
    changed = {key: guarantee.recover_s for key, guarantee in far.items() if guarantee != near[key]}
    assert changed == {"stop-primary": 4, "kill-primary": 7, "freeze-primary": 12, "kill-database": 45}
