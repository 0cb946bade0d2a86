"""Faults that an operator's command causes or repairs.

`DEPLOY_FAULTS` deploy a broken version. `MANUAL_RECOVERY_FAULTS` reboot a host or permanently lose managers. No timer on
the host can undo those, so the drill runs the same commands that an operator would.
"""

from __future__ import annotations

from ..limits import DrillGuarantee
from .model import Fault

DEPLOY_FAULTS = (
    Fault(
        name="bad-release",
        summary="Publish a broken version of a service",
        description="Publishes a version of a service that exits immediately, and later withdraws it.",
        measures="Whether the old version keeps serving, and how quickly the cluster reverts the new one.",
        target_kinds=("service",),
        default_target="service:NAME",
        targets_instance=True,
        publishes_version=True,
        capabilities=("python3",),
        role="manager",
        ttl=90,
        hold=40,
        detection="version_reverted",
        recovery="steady_after",
        # Both limits are estimates.
        guarantee=DrillGuarantee(
            "the old version keeps serving with no failed requests; the new one is reverted automatically within 30 s; "
            "the cluster is steady within 10 s of the undo",
            10,
            30,
            failed_requests=0,
        ),
        gameday_position=25,
    ),
)
MANUAL_RECOVERY_FAULTS = (
    Fault(
        name="reboot-host",
        summary="Drain and reboot a host",
        description="Reboots a host with host.reboot: drains it first, and returns it to service once healthy.",
        measures="Whether any request fails, and how long the whole operation takes.",
        target_kinds=("host", "one", "primary", "raft-leader"),
        default_target="one",
        injected_by="commands",
        commands=(("host.reboot", "{hosts}", "--yes"),),
        losses=frozenset({"quorum", "balancer"}),
        ttl=0,
        hold=1,
        detection="none",
        recovery="steady_after",
        # The limit is an estimate for a machine that boots in one minute.
        guarantee=DrillGuarantee(
            "no failed requests; the host is back in service and the cluster is steady within 180 s", 180, failed_requests=0
        ),
        gameday_position=0,
        gameday_runs=(),
    ),
    Fault(
        name="lose-manager-for-good",
        summary="Wipe a manager",
        description="Kills and deletes everything that Nexus Ops manages on a manager, as if it had been reinstalled.",
        measures="Whether two managers keep the cluster running, and how quickly inv host.replace restores the third.",
        target_kinds=("host", "one", "primary", "raft-leader"),
        default_target="one",
        role="manager",
        injected_by="wipe",
        commands=(("host.replace", "{hosts}", "--yes"),),
        losses=frozenset({"instances", "quorum", "balancer"}),
        ttl=0,
        hold=20,
        detection="member_failed",
        recovery="steady_after",
        guarantee=DrillGuarantee(
            "no failed requests; the manager is a voter and the cluster is steady within 60 s of running host.replace",
            60,
            failed_requests=0,
        ),
        gameday_position=0,
        gameday_runs=(),
    ),
    Fault(
        name="lose-all-managers",
        summary="Wipe all managers after saving a snapshot",
        description="Saves a snapshot, then wipes all managers at once, leaving it as the only copy of the cluster state.",
        measures="Whether services keep running, and how quickly a deploy and inv snapshot.restore recover the cluster.",
        target_kinds=("all",),
        default_target="all:manager",
        role="manager",
        injected_by="wipe",
        # The plan fails unless the checkout matches the cluster, so the deploys release nothing new.
        commands_before=(("plan", "--hosts", "all", "--brief"), ("snapshot.save", "{file}")),
        # The first deploy exits with 1: the new managers do not know any services yet, and do not stop any.
        commands=(
            ("-deploy", "--hosts", "all", "--yes"),
            ("snapshot.restore", "{file}", "--yes"),
            ("takeover", "--yes"),
            ("deploy", "--hosts", "all", "--yes"),
        ),
        losses=frozenset({"instances", "quorum", "balancer"}),
        ttl=0,
        hold=10,
        detection="none",
        recovery="steady_after",
        # The limit is an estimate.
        guarantee=DrillGuarantee("services keep running; the cluster is steady within 120 s of the first command", 120),
        gameday_position=0,
        gameday_runs=(),
    ),
)
