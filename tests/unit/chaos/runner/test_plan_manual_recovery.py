"""Drills that need operator commands to recover: planning, refusals and recovery time."""

from __future__ import annotations

import re

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.chaos.faults.operator_actions import MANUAL_RECOVERY_FAULTS
from fabfile.chaos.faults.schedule import select_drills
from fabfile.chaos.runner.plan import DrillPlan, DrillRequest, plan_drill
from fabfile.chaos.runner.prober import Observation
from fabfile.chaos.runner.state import DrillRun
from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from tests.support.refusals import refused
from tests.support.samples.drill_cluster import ALIVE, CLUSTER, HEALTHY, SNAPSHOT, WITH_VOLUMES


def make_plan(name: str, target: str = "", **options: object) -> DrillPlan:
    return plan_drill(ALL_FAULTS[name], DrillRequest(target, **options), SNAPSHOT)  # type: ignore[arg-type]


def test_every_manual_fault_has_recovery_commands_and_no_ttl() -> None:
    """Without a command, the drill would leave its host broken."""
    for fault in MANUAL_RECOVERY_FAULTS:
        assert fault.commands
        assert not fault.ttl
        assert all(re.fullmatch(r"-?[a-z]+(\.[a-z]+)?", argv[0]) for argv in (*fault.commands_before, *fault.commands))


def test_lose_all_managers_requires_force() -> None:
    with refused(Refusal.OUTAGE_RISK, naming=("quorum", "0 of 3")):
        make_plan("lose-all-managers")
    plan = make_plan("lose-all-managers", force="disaster recovery test")
    assert plan.target.hosts == ("m1", "m2", "m3")


def test_lose_manager_targets_neither_primary_nor_leader() -> None:
    assert make_plan("lose-manager-for-good").target.hosts == ("m3",)
    with pytest.raises(InputError, match="w1 is not a manager"):
        make_plan("lose-manager-for-good", "w1")


def test_destructive_drill_refuses_host_with_volume_data() -> None:
    request = DrillRequest("w1")
    assert plan_drill(ALL_FAULTS["stop-host"], request, WITH_VOLUMES).stopped_services == ("db",)
    snapshot = WITH_VOLUMES.__class__(
        CLUSTER, WITH_VOLUMES.services_health, "m2", ALIVE, WITH_VOLUMES.addresses, WITH_VOLUMES.services, "1.22"
    )
    fault = ALL_FAULTS["lose-manager-for-good"].__class__(
        **{name: getattr(ALL_FAULTS["lose-manager-for-good"], name) for name in ALL_FAULTS["stop-host"].__slots__}
        | {"role": None}
    )
    with refused(Refusal.HOST_HAS_VOLUMES, naming=("db", "w1")):
        plan_drill(fault, request, snapshot)


def test_ttl_is_rejected_for_manual_fault() -> None:
    with pytest.raises(InputError, match="reboot-host has no automatic undo"):
        make_plan("reboot-host", "w1", ttl=60)


def test_gameday_rejects_manual_fault_and_hints_at_command() -> None:
    with pytest.raises(InputError, match="cannot run in a gameday") as raised:
        select_drills(["reboot-host"], [], 1)
    assert "inv chaos.reboot-host" in str(raised.value.hint)


def test_recovery_time_counts_from_first_repair_command() -> None:
    """Healthy observations before the commands have finished do not count as a recovery."""
    run = DrillRun(CLUSTER, make_plan("reboot-host", "w1"), lambda *_: None, started_at=0.0)

    def observe(at: float) -> None:
        run.observe(Observation(at, at + 0.1, True, ALIVE, HEALTHY))

    observe(1.0)
    run.mark_injected(2.0)
    run.repair_started_s = 3.0
    observe(10.0)
    assert run.recovered_s is None
    run.mark_healed(33.0)
    observe(33.5)
    assert run.recovered_s == pytest.approx(30.6)
