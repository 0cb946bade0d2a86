"""Faults that take away a host."""

from __future__ import annotations

from ..limits import DrillGuarantee
from .model import ANY_TARGET, Fault, FaultArgument, GamedayRun, SpecialCase

HOST_FAULTS = (
    Fault(
        name="stop-host",
        summary="Cut a host's power",
        description="Cuts a host's power: through the container engine in the lab, or by an immediate reboot on a server.",
        measures="How quickly its instances run on other hosts, and whether requests fail.",
        target_kinds=ANY_TARGET,
        default_target="one",
        arguments=(
            FaultArgument(
                "mode",
                "power-off",
                "whether the host stays off until the fault is undone, or reboots",
                ("power-off", "reboot"),
            ),
        ),
        capabilities=("reboot",),
        power_off_when=("mode", "power-off"),
        no_power_switch_hint="use --mode reboot to reboot it immediately, without a clean shutdown",
        losses=frozenset({"instances", "quorum", "balancer"}),
        ttl=180,
        hold=20,
        detection="member_failed",
        recovery="steady_elsewhere",
        guarantee=DrillGuarantee(
            "no failed requests through the load balancer; replicas rescheduled within 30 s", 30, failed_requests=0
        ),
        special_cases=(
            SpecialCase(
                "primary",
                "on_primary",
                "on the primary's host",
                DrillGuarantee(
                    "a standby manager takes over within 15 s; no failed requests through the load balancer; "
                    "replicas rescheduled within 30 s",
                    30,
                    15,
                    failed_requests=0,
                ),
                "primary_changed",
                "steady_elsewhere",
            ),
            SpecialCase(
                "quorum",
                "breaks_quorum",
                "on a majority of the managers",
                # The 60 s limit is an estimate.
                DrillGuarantee(
                    "workers keep running; the cluster recovers automatically within 60 s of regaining quorum", 60
                ),
                "member_failed",
                "steady_after",
            ),
        ),
        gameday_position=180,
        gameday_runs=(GamedayRun(), GamedayRun("primary")),
    ),
    Fault(
        name="lose-volume-host",
        summary="Take down the host of a volume",
        description="Takes down the host of a volume, then restores it. A takeover by a standby needs --force.",
        measures="Whether the service waits for its data, and how quickly it recovers once the host is back.",
        target_kinds=("service",),
        default_target="service:NAME",
        stateful_only=True,
        arguments=(
            FaultArgument(
                "mode",
                "partition",
                "how the host is lost: partitioned from all others (SSH stays open), or powered off",
                ("partition", "power-off"),
            ),
        ),
        capabilities=("nft",),
        power_off_when=("mode", "power-off"),
        no_power_switch_hint="use --mode partition to partition it from all other hosts instead",
        peers="outside",
        losses=frozenset({"instances", "quorum", "balancer"}),
        ttl=120,
        # Consul gossips to a dead member for 30 s and sees its return immediately. Later it retries only every 30 s.
        hold=28,
        detection="service_waits",
        recovery="steady_after",
        # Both limits are estimates.
        guarantee=DrillGuarantee(
            "the service is reported as waiting within 25 s and starts nowhere else; it is back with its data and "
            "the cluster is steady within 30 s of the host's return",
            30,
            25,
        ),
        gameday_position=175,
    ),
)
