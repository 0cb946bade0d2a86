"""Network faults: partitions, packet loss, latency and DNS failures."""

from __future__ import annotations

from ..limits import DrillGuarantee
from .model import ANY_TARGET, Fault, FaultArgument, GamedayRun, SpecialCase, steady_after_undo

_ENDPOINT_PATTERN = r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}(:[1-9][0-9]{0,4})?"

NETWORK_FAULTS = (
    Fault(
        name="partition",
        summary="Partition hosts from the rest of the cluster",
        description="Partitions the target from all other hosts; SSH stays open.",
        measures="Whether the isolated side stops acting, and how quickly the other side takes over.",
        target_kinds=ANY_TARGET,
        default_target="minority",
        arguments=(
            FaultArgument(
                "mode",
                "both",
                "traffic to drop: both directions, inbound, outbound, or only UDP (gossip)",
                ("both", "in", "out", "udp"),
            ),
        ),
        capabilities=("nft",),
        peers="outside",
        losses=frozenset({"instances", "quorum", "balancer"}),
        ttl=120,
        hold=20,
        detection="member_failed",
        recovery="steady_elsewhere",
        # A partition looks like a dead host from outside, so it has the limits of stop-host. All are estimates.
        guarantee=DrillGuarantee("the isolated side never acts; replicas rescheduled on the other side within 30 s", 30),
        special_cases=(
            SpecialCase(
                "primary",
                "on_primary",
                "on the primary's host",
                DrillGuarantee(
                    "the isolated side never acts; a standby manager takes over within 15 s; "
                    "replicas rescheduled within 30 s",
                    30,
                    15,
                ),
                "primary_changed",
                "steady_elsewhere",
            ),
            SpecialCase(
                "quorum",
                "breaks_quorum",
                "on a majority of the managers",
                DrillGuarantee(
                    "workers keep running; never two primaries; the cluster recovers automatically within 60 s of the undo",
                    60,
                ),
                "member_failed",
                "steady_after",
            ),
            # Gossip falls back to TCP when UDP probes fail, so no member is marked as failed.
            SpecialCase("udp", ("mode", "udp"), "with --mode udp", steady_after_undo(30), "none", "steady_after"),
        ),
        gameday_position=170,
        gameday_runs=(GamedayRun("one"), GamedayRun("one", {"mode": "udp"}), GamedayRun("minority")),
    ),
    Fault(
        name="packet-loss",
        summary="Drop some of a host's packets",
        description="Drops a percentage of the packets between a host and all others, in both directions, except SSH.",
        measures="Whether services and the primary stay up, and how quickly the cluster is steady afterwards.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(FaultArgument("percent", "20", "percentage of packets to drop", low=1, high=100, unit="%"),),
        capabilities=("nft",),
        peers="others",
        losses=frozenset({"quorum"}),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),  # estimate
        gameday_position=110,
    ),
    Fault(
        name="latency",
        summary="Delay a host's packets",
        description="Delays the packets that a host sends to all others, except SSH.",
        measures="Whether services and the primary stay up, and how quickly the cluster is steady afterwards.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(FaultArgument("ms", "100", "delay per packet", low=1, high=10000, unit="milliseconds"),),
        capabilities=("netem",),
        peers="others",
        losses=frozenset({"quorum"}),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),  # estimate
        gameday_position=120,
    ),
    Fault(
        name="lose-dependency",
        summary="Block or throttle an external dependency",
        description="Drops or throttles the responses that a host and its instances receive from a dependency.",
        measures="Whether the cluster stays up, the impact on requests, and how quickly it is steady afterwards.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(
            FaultArgument(
                "to",
                "443",
                "the dependency, where 443 means all outbound HTTPS",
                pattern=_ENDPOINT_PATTERN,
                pattern_description="a port, a name or address, or both, such as db.example.com:5432",
            ),
            FaultArgument("mode", "drop", "drop all responses, or allow a few packets per second", ("drop", "slow")),
        ),
        capabilities=("nft",),
        losses=frozenset({"quorum"}),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),  # estimate
        gameday_position=122,
    ),
    Fault(
        name="break-dns",
        summary="Make DNS queries for external names fail",
        description="Makes DNS queries for external names time out or return NXDOMAIN, on a host and in its instances.",
        measures="Whether services still find each other, and how quickly the cluster is steady once DNS works again.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(FaultArgument("mode", "drop", "drop queries, or respond with NXDOMAIN", ("drop", "nxdomain")),),
        capabilities=("nft",),
        losses=frozenset({"quorum"}),
        ttl=120,
        hold=30,
        detection="none",
        recovery="steady_after",
        guarantee=steady_after_undo(30),  # estimate
        gameday_position=124,
        gameday_runs=(GamedayRun(), GamedayRun("", {"mode": "nxdomain"})),
    ),
)
