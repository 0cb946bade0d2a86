"""The status of drained and paused hosts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.health.maintenance import DrainedHost, RemainingService, parse_drained_hosts, parse_pauses
from fabfile.health.services import InstanceHealth, ServiceHealth, ServicesHealth, maintenance_lines
from fabfile.health.services_parser import parse_services_health
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.hosts import Drain, DrainPurpose, HostRequestStatus
from nexus_agents.protocol.reports import InstanceState
from tests.support.consul.kv_entries import entry
from tests.support.kv_views import kv_view

DRAIN = Drain(since=100, requested_by="ann@laptop", reason="a new disk")
EMPTY_HOST = DrainedHost("w1", "a new disk", "ann@laptop", 100.0, acknowledged=True)


def parse_host(remaining: dict[str, Any] | None, assigned: str = "", reported: str = "", **drain: Any) -> DrainedHost:
    """Parse the drain of w1. `remaining` is the primary's list, or None if it has not acknowledged the drain."""
    acknowledged = {} if remaining is None else {"w1/drained": {"text": "", "allow_downtime": False, "remaining": remaining}}
    values = {keys.DRAINS.of("w1"): to_data(replace(DRAIN, **drain))}
    status = from_data(HostRequestStatus, {"requests": acknowledged})
    [host] = parse_drained_hosts(kv_view(values), status, {"w1": assigned.split()}, {"w1": reported.split()})
    return host


STUCK = {"db": {"reason": "its data is on this host", "stuck": True}}
CASES: dict[str, tuple[DrainedHost, tuple[RemainingService, ...], bool, bool]] = {  # remaining, empty, finished
    "not acknowledged": (parse_host(None, "web", "web"), (RemainingService("web", "stopping"),), False, False),
    "not acknowledged, no services": (parse_host(None), (), False, False),
    "empty": (parse_host({}), (), True, True),
    "unassigned, still stopping": (parse_host({}, "", "web"), (RemainingService("web", "stopping"),), False, False),
    "service cannot move": (
        parse_host(STUCK, "db", "db"),
        (RemainingService("db", "its data is on this host", True),),
        False,
        True,
    ),
    "acknowledged before downtime was allowed": (
        parse_host(STUCK, "db", "db", allow_downtime=True),
        (RemainingService("db", "its data is on this host", True),),
        False,
        False,
    ),
    "malformed entry": (parse_host({"db": 3}, "db"), (RemainingService("db", "stopping"),), False, False),
    "malformed fields": (parse_host({"db": {"reason": 3, "stuck": 1}}, "db"), (RemainingService("db", ""),), False, False),
}


@pytest.mark.parametrize("name", CASES)
def test_drained_host_reports_remaining_services_and_progress(name: str) -> None:
    host, remaining, empty, finished = CASES[name]
    assert (host.remaining, host.is_empty, host.is_finished) == (remaining, empty, finished)


def test_drain_text_has_details_and_escapes_control_characters() -> None:
    line = replace(EMPTY_HOST, remaining=(RemainingService("db", "its data is on this host", True),)).text
    assert line.startswith("w1 is drained since 1970-01-01")
    assert line.endswith(": a new disk (ann@laptop); remaining: db (its data is on this host)")
    assert "\x1b" not in parse_host({}, reason="\x1b[2J").text


@pytest.mark.parametrize(("health", "remaining"), [("passing", ["web"]), ("critical", []), (None, [])])
def test_drain_ignores_report_of_dead_or_departed_host(health: str | None, remaining: list[str]) -> None:
    entries = [
        entry(keys.DRAINS.of("w1"), DRAIN),
        entry(keys.HOST_REQUEST_STATUS, {"requests": {"w1/drained": {"allow_downtime": False}}}),
        entry(keys.REPORTS.of("w1"), {"services": {"web": {"state": "stopping"}}}),
    ]
    checks = [{"Node": "w1", "CheckID": "serfHealth", "ServiceID": "", "Status": health}] if health else []
    assert [s.name for s in parse_services_health(kv_view(entries), checks).drained[0].remaining] == remaining


def test_paused_host_does_not_block_convergence_and_is_listed() -> None:
    old = InstanceHealth("w1", InstanceState.RUNNING, True, False)
    assert not ServiceHealth("web", 1, (old,)).is_converged
    assert ServiceHealth("web", 1, (replace(old, paused=True),)).is_converged
    hosts = {"w1/paused": {"text": "placement on w1 is paused"}, "w2/drained": {}, "all/paused": {"text": 3}}
    paused = parse_pauses(from_data(HostRequestStatus, {"requests": hosts}))
    assert maintenance_lines(ServicesHealth(paused=paused)) == [
        "placement is paused; inv resume",
        "placement on w1 is paused; inv resume --host w1",
    ]


def test_shortfall_from_drain_is_converged_but_reported() -> None:
    service = ServiceHealth("web", 3, (), shortfall=3)
    assert service.is_converged
    assert maintenance_lines(ServicesHealth((replace(service, shortfall=1),))) == [
        "web is running 2 of 3 instances: no other worker is available"
    ]


@pytest.mark.parametrize(
    ("fields", "purpose", "address"),
    [
        ({"purpose": DrainPurpose.REBOOT}, DrainPurpose.REBOOT, None),
        ({"purpose": DrainPurpose.REPLACE, "replacement_address": "b"}, DrainPurpose.REPLACE, "b"),
        ({"purpose": DrainPurpose.MANUAL, "reason": "reboot"}, DrainPurpose.MANUAL, None),
        ({"purpose": DrainPurpose.MANUAL, "reason": "b takes its place"}, DrainPurpose.MANUAL, None),
        ({"reason": "a new disk"}, DrainPurpose.MANUAL, None),
    ],
)
def test_drain_purpose_comes_from_field(fields: dict[str, Any], purpose: DrainPurpose, address: str | None) -> None:
    host = parse_host({}, **fields)
    assert (host.purpose, host.replacement_address) == (purpose, address)
