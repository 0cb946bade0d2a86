"""Define the timing profiles, which hold every timer that depends on the distance between the hosts, and format durations.

A deploy chooses one profile for the cluster, and writes its name into the settings of each host. Hosts have different
profiles while it rolls out. That is safe, because a lease depends only on the lock-delay of its holder's own session.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class TimingProfile:
    """Timers for hosts that are at most `max_round_trip` apart. All times are seconds.

    Attributes:
        probe_timeout: For a direct gossip probe.
        probe_interval: Between gossip probes. After `probe_timeout`, it must leave two round trips for the indirect and
            TCP probes. A host is declared dead three intervals after a failed probe.
        raft_multiplier: Scales Raft's 1 s heartbeat and election timeouts, and the leader's 0.5 s lease.
        last_contact: Without contact for this long, autopilot reports a server as unhealthy and does not promote it.
        lease: For which the primary may act after the start of its last committed write.
        lock_delay: For which Consul withholds the lock after it invalidates the primary's session.
        dial_timeout: For a load balancer to connect to an instance.
        drain_time: From the withdrawal of an instance until every load balancer and router has applied it.
        handover_allowance: Added to the guarantees of the drills that stop, kill or freeze the primary's process.
    """

    name: str
    max_round_trip: float
    probe_timeout: float
    probe_interval: float
    raft_multiplier: int
    last_contact: float
    lease: float
    lock_delay: float
    dial_timeout: float
    drain_time: float
    handover_allowance: float


LAN = TimingProfile(
    name="lan",
    max_round_trip=0.03,
    probe_timeout=0.25,
    probe_interval=0.5,
    raft_multiplier=1,
    last_contact=0.2,  # Consul's default
    lease=3.0,
    lock_delay=4.0,
    dial_timeout=1.0,
    drain_time=1.0,  # a load balancer needs up to 0.8 s
    handover_allowance=0.0,
)
# A write or a consistent read takes two round trips, and a lost packet adds another one plus 200 ms. The upper bound is
# the failover guarantee: a Raft election and the lock-delay must fit in 15 s together.
WAN = TimingProfile(
    name="wan",
    max_round_trip=0.2,
    probe_timeout=0.4,
    probe_interval=1.0,
    raft_multiplier=2,
    last_contact=1.0,
    lease=3.5,
    lock_delay=4.5,
    dial_timeout=1.5,  # a lost SYN is sent again after 1 s
    drain_time=3.0,  # a load balancer makes three consistent reads
    handover_allowance=2.0,
)
PROFILES: Mapping[str, TimingProfile] = {profile.name: profile for profile in (LAN, WAN)}  # nearest first


def configured_profile(settings: Mapping[str, object]) -> TimingProfile:
    """Return the profile that an agent's settings name as `timing`, or LAN if they name none."""
    return PROFILES[str(settings.get("timing", LAN.name))]


def format_duration(seconds: float) -> str:
    """Format a duration, for example as `40 s`, `12 min`, `5 h` or `3 days`."""
    for size, unit in ((172800, "days"), (7200, "h"), (120, "min")):
        if seconds >= size:
            return f"{seconds / {'days': 86400, 'h': 3600, 'min': 60}[unit]:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"
