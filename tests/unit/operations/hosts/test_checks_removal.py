"""Tests for the preconditions of `host.remove` and the summary shown before confirmation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Host, Role
from fabfile.operations.hosts.checks import Removal, check_removal, describe_removal
from fabfile.session.consul_client.quorum import Quorum
from tests.support.refusals import refused


def cluster(managers: int) -> Cluster:
    def host(name: str, *roles: Role) -> Host:
        return Host(name, f"{name}.test", roles)

    hosts = (*(host(f"m{n + 1}", "manager") for n in range(managers)), host("w1", "worker"), host("lb1", "loadbalancer"))
    return Cluster("c", hosts, Path("hosts.yml"), Path("state"), "dc1")


def make_removal(name: str, managers: int = 3, unhealthy: str = "", **fields: Any) -> Removal:
    inventory = cluster(managers)
    others = dict.fromkeys(unhealthy.split(), "is unreachable from its peers")
    quorum = Quorum(frozenset(h.name for h in inventory.hosts_with_role("manager")) - others.keys(), others)
    return Removal(inventory, inventory.host(name), **{"quorum": quorum, **fields})


DATA = {"data": ("db",)}
DEAD = {"dead": True, "ssh_error": "no route", "alive": False}
# Case -> the removal, the refusal (None if it is allowed), and any data that the refusal must name.
CASES: dict[str, tuple[Any, ...]] = {
    "a worker": (make_removal("w1"), None),
    "one of three managers": (make_removal("m1"), None),
    "one of two": (make_removal("m1", 2), None),
    "the only manager": (make_removal("m1", 1), Refusal.LAST_MANAGER),
    "a manager while another is unhealthy": (make_removal("m1", 3, "m3"), Refusal.QUORUM_AT_RISK, "1 of 2"),
    "the unhealthy manager": (make_removal("m3", 3, "m3", **DEAD), None),
    "the unhealthy one of two, without a majority": (make_removal("m2", 2, "m2", **DEAD), Refusal.QUORUM_AT_RISK),
    "one of five, another is unhealthy": (make_removal("m1", 5, "m5"), None),
    "a worker while a manager is unhealthy": (make_removal("w1", 3, "m3"), None),
    "without a leader": (make_removal("w1", quorum=None), Refusal.NO_LEADER),
    "a manager that never joined": (make_removal("m3", quorum=Quorum(frozenset({"m1", "m2"}), {})), None),
    "unreachable": (make_removal("w1", ssh_error="no route"), Refusal.HOST_UNREACHABLE, "no route"),
    "dead": (make_removal("w1", **DEAD), None),
    "declared dead but reachable": (make_removal("w1", dead=True), Refusal.HOST_REACHABLE),
    "unreachable only for the operator": (
        make_removal("w1", dead=True, ssh_error="no route"),
        Refusal.HOST_ALIVE,
    ),
    "with data": (make_removal("w1", volumes=DATA), Refusal.HOST_HAS_VOLUMES, "of data"),
    "with data and --leave-volumes": (make_removal("w1", volumes=DATA, leave_volumes=True), None),
    "dead, with data": (make_removal("w1", volumes=DATA, **DEAD), Refusal.HOST_HAS_VOLUMES, "of data"),
}


@pytest.mark.parametrize("name", CASES)
def test_removal_preconditions(name: str) -> None:
    removal, reason, *naming = CASES[name]
    if reason is None:
        check_removal(removal)
        return
    with refused(reason, naming=tuple(naming)) as caught:
        check_removal(removal)
    assert caught.value.hint


@pytest.mark.parametrize(
    ("managers", "expected"),
    [
        (2, "1 is left: while it is down, services keep running but there is no failover or deploy"),
        (3, "2 are left: neither may fail, as with 1; an odd number is better"),
        (4, "3 are left: 1 may fail"),
        (5, "4 are left: 1 may fail, as with 3; an odd number is better"),
    ],
)
def test_summary_reports_remaining_failure_tolerance(managers: int, expected: str) -> None:
    lines = dict(describe_removal(make_removal("m1", managers), (3, "m1: {}"), ["agent/m1"]))
    assert lines["managers"].startswith(expected)


def test_summary_lists_deleted_entry_tokens_and_volumes() -> None:
    lines = dict(describe_removal(make_removal("lb1", volumes=DATA), (3, "lb1:\n  ssh: a"), ["balancer/lb1", "agent/lb1"]))
    assert lines["hosts.yml"] == "line 3 is deleted: lb1: ssh: a"
    assert lines["revoked"] == "its tokens (agent/lb1, balancer/lb1)"
    assert "inv secrets.rotate certs" in lines["valid"]
    assert "it is the only one" in lines["users"]
    assert lines["volume"] == "data stays on its disk; db waits for it until you run inv volume.restore"


def test_summary_lists_data_left_on_host() -> None:
    lines = dict(describe_removal(make_removal("w1", per_host_volumes=("cache",)), (3, "w1: {}"), []))
    assert "/var/lib/nexus-svc-*" in lines["data"]
    assert lines["volume"].startswith("cache (replicas: all): this host's data stays on its disk")
