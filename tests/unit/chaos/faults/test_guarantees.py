"""Drill guarantees: the built-in table, selection by target, and tightening by the operator."""

from __future__ import annotations

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS, GAMEDAY_FAULTS
from fabfile.chaos.faults.guarantees import GUARANTEES, select_expectation, tighten_guarantees
from fabfile.chaos.faults.targets import Target
from fabfile.common.errors import InputError
from tests.support.samples.drill_cluster import CLUSTER


def expectation_for(fault: str, *hosts: str, primary: str | None = "m1") -> tuple[str, str, str]:
    expectation = select_expectation(GAMEDAY_FAULTS[fault], Target(hosts, None, ""), CLUSTER, primary)
    assert expectation.guarantee == GUARANTEES[expectation.key]
    return expectation.key, expectation.detection, expectation.recovery


@pytest.mark.parametrize(
    ("key", "detect", "recover", "failed"),
    [
        ("kill-service", None, 10, None),
        ("hang-service", 5, 30, None),
        ("stop-host", None, 30, 0),
        ("stop-primary", None, 2, None),
        ("kill-primary", None, 5, None),
        ("freeze-primary", None, 10, None),
        ("stop-host-primary", 15, 30, 0),
        ("kill-consul", None, 30, 0),
        ("kill-mesh", None, 10, 0),
        ("kill-dns", None, 5, 0),
        ("kill-agent", None, 10, 0),
    ],
)
def test_guarantee_limits_match_design_targets(key: str, detect: float | None, recover: float, failed: int | None) -> None:
    guarantee = GUARANTEES[key]
    assert (guarantee.detect_s, guarantee.recover_s, guarantee.failed_requests) == (detect, recover, failed)


def test_every_fault_has_guarantee_and_none_is_unused() -> None:
    keys = set(ALL_FAULTS) | {
        f"{name}-{variant}" for name in ("stop-host", "partition") for variant in ("primary", "quorum")
    }
    keys |= {"partition-udp"}
    assert set(GUARANTEES) == keys
    measured_from_undo = {name for name, fault in ALL_FAULTS.items() if fault.recovery == "steady_after"}
    for key, guarantee in GUARANTEES.items():
        assert guarantee.text
        assert guarantee.recover_s is not None
        assert guarantee.detect_s is None or guarantee.detect_s <= guarantee.recover_s or key in measured_from_undo


def test_guarantee_text_mentions_its_time_limits() -> None:
    for key, guarantee in GUARANTEES.items():
        for number in (guarantee.recover_s, guarantee.detect_s):
            assert number is None or f"{number:g} s" in guarantee.text, key


@pytest.mark.parametrize("fault", ["stop-host", "partition"])
def test_lost_host_guarantee_depends_on_primary_and_quorum(fault: str) -> None:
    assert expectation_for(fault, "w1") == (fault, "member_failed", "steady_elsewhere")
    assert expectation_for(fault, "m2") == (fault, "member_failed", "steady_elsewhere")
    assert expectation_for(fault, "m1") == (f"{fault}-primary", "primary_changed", "steady_elsewhere")
    assert expectation_for(fault, "m1", primary=None) == (fault, "member_failed", "steady_elsewhere")
    assert expectation_for(fault, "m1", "m2") == (f"{fault}-quorum", "member_failed", "steady_after")
    assert expectation_for(fault, "m2", "m3") == (f"{fault}-quorum", "member_failed", "steady_after")


def test_kill_consul_guarantee_does_not_depend_on_target() -> None:
    assert expectation_for("kill-consul", "m1", "m2") == ("kill-consul", "none", "steady_after")


def test_tighten_applies_stricter_limits_and_updates_text() -> None:
    tightened = tighten_guarantees(
        GUARANTEES, {"kill-service": {"recover_s": 4, "failed_requests": 0}, "stop-host": {"detect_s": 9.5}}
    )
    assert (tightened["kill-service"].recover_s, tightened["kill-service"].failed_requests) == (4, 0)
    assert tightened["kill-service"].text == "restarted and passing within 10 s (tightened: recover_s 4, failed_requests 0)"
    assert tightened["stop-host"].detect_s == 9.5
    assert tightened["hang-service"] == GUARANTEES["hang-service"]
    assert tighten_guarantees(GUARANTEES, {}) == GUARANTEES
    assert tighten_guarantees(GUARANTEES, {"kill-service": {"recover_s": 10}})["kill-service"].recover_s == 10


@pytest.mark.parametrize(
    ("key", "name", "value", "message"),
    [
        ("kill-service", "recover_s", 11, "guarantees.kill-service.recover_s: 11 is looser than the built-in limit of 10"),
        (
            "stop-host",
            "failed_requests",
            1,
            "guarantees.stop-host.failed_requests: 1 is looser than the built-in limit of 0",
        ),
        ("kill-servce", "recover_s", 1, "guarantees.kill-servce: unknown guarantee; did you mean kill-service"),
        ("kill-service", "recovers", 1, "guarantees.kill-service.recovers: unknown key; did you mean recover_s?"),
        ("kill-service", "text", "x", "guarantees.kill-service.text: unknown key"),
        ("kill-service", "recover_s", None, "is not a non-negative number"),
        ("kill-service", "recover_s", "5", "is not a non-negative number"),
        ("kill-service", "recover_s", True, "is not a non-negative number"),
        ("kill-service", "recover_s", -1, "is not a non-negative number"),
        ("kill-service", "recover_s", float("nan"), "is not a non-negative number"),
        ("kill-service", "recover_s", 0, "must be greater than 0 s"),
        ("kill-service", "failed_requests", 0.5, "is not a non-negative integer"),
    ],
)
def test_tighten_rejects_looser_or_invalid_limits(key: str, name: str, value: object, message: str) -> None:
    with pytest.raises(InputError) as raised:
        tighten_guarantees(GUARANTEES, {key: {name: value}})  # type: ignore[dict-item]
    assert message in raised.value.message


def test_tighten_reports_all_errors_together() -> None:
    with pytest.raises(InputError) as raised:
        tighten_guarantees(GUARANTEES, {"x": {"recover_s": 1}, "kill-service": {"recover_s": 11, "detect_s": -1}})
    assert len(raised.value.problems) == 3


def test_udp_partition_has_its_own_guarantee() -> None:
    """Consul does not mark the host as failed, so the fault is held for a while and evaluated after the undo."""
    expectation = select_expectation(
        GAMEDAY_FAULTS["partition"], Target(("m1",), None, ""), CLUSTER, "m1", values={"mode": "udp"}
    )
    assert (expectation.key, expectation.detection, expectation.recovery) == ("partition-udp", "none", "steady_after")
    assert (
        select_expectation(GAMEDAY_FAULTS["partition"], Target(("w1",), None, ""), CLUSTER, "m1", values={"mode": "in"}).key
        == "partition"
    )
