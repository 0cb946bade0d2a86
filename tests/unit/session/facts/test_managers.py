"""Tests for determining the current managers from each host's Consul state and deployed roles."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Role
from fabfile.deploy.plan.diff import HostPlan, UnitAction, UnitChange
from fabfile.deploy.plan.waves import managers_joining_first
from fabfile.session.facts.managers import (
    check_quorum_preserved,
    demoted_managers,
    demotion_warnings,
    reachable_managers,
    running_managers,
    stopped_managers,
)
from fabfile.session.facts.manifest import Manifest
from fabfile.session.facts.model import Facts, FileFact
from fabfile.session.facts.paths import IDENTITY_FILE
from tests.support.refusals import refused
from tests.support.samples.cluster import active, bare_facts, make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager", m4="manager", w1="worker")


def host_facts(*deployed_roles: Role, running: bool = True) -> Facts:
    content = json.dumps({"cluster": "c", "id": "i", "secrets": 1, "roles": deployed_roles}).encode()
    files = {IDENTITY_FILE: FileFact("0", "0644", "root", "root", len(content), content)} if deployed_roles else {}
    unit = active() if running else replace(active(), active="inactive", sub="dead")
    return bare_facts(units={"consul.service": unit}, files=files)


def test_worker_awaiting_promotion_is_not_a_running_manager() -> None:
    """m4 still runs a Consul client, m3 is a stopped manager, and m2 is unreachable."""
    facts = {
        "m1": host_facts("manager"),
        "m3": host_facts("manager", running=False),
        "m4": host_facts("worker"),
        "w1": host_facts("worker"),
    }
    assert [h.name for h in reachable_managers(CLUSTER, facts)] == ["m1", "m3", "m4"]
    assert [h.name for h in running_managers(CLUSTER, facts)] == ["m1"]
    assert [h.name for h in stopped_managers(CLUSTER, facts)] == ["m3"]


def test_running_consul_without_identity_counts_as_manager() -> None:
    facts = {"m1": host_facts(), "m2": host_facts(running=False), "m3": bare_facts()}
    assert [h.name for h in running_managers(CLUSTER, facts)] == ["m1"]
    assert stopped_managers(CLUSTER, facts) == []


@pytest.mark.parametrize(
    ("m3", "action", "first"),
    [
        (bare_facts(), UnitAction.RESTART, ("m3", "m4")),
        (host_facts("manager", running=False), UnitAction.RESTART, ("m4",)),
        (host_facts("manager"), UnitAction.RESTART, ()),
        (bare_facts(), UnitAction.RELOAD, ()),
    ],
)
def test_new_managers_join_first_if_restart_would_lose_quorum(m3: Facts, action: UnitAction, first: tuple[str, ...]) -> None:
    """Three managers tolerate one restart, but two do not. A reload causes no downtime."""
    facts = {"m1": host_facts("manager"), "m2": host_facts("manager"), "m3": m3, "m4": host_facts("worker")}
    change = (UnitChange(action, "consul.service", ""),)
    plans = {name: HostPlan(name, Manifest(), "-", frozenset(), units=change) for name in facts}
    assert managers_joining_first(CLUSTER, facts, plans) == first
    assert managers_joining_first(CLUSTER, {**facts, "w1": host_facts("manager")}, plans) == (), (
        "a demoted manager still votes until its own wave"
    )


def session(managers: int, former: int, down: int = 0, unreachable: int = 0) -> tuple[Cluster, dict[str, Facts]]:
    """Return a cluster and its facts. `down` and `unreachable` count managers; `former` counts demoted ones."""
    names = [f"m{n}" for n in range(managers)]
    cluster = make_cluster(**dict.fromkeys(names, "manager"), **{f"w{n}": "worker" for n in range(former + 1)})
    facts = {n: host_facts("manager", running=i >= down) for i, n in enumerate(names) if i < managers - unreachable}
    facts |= {f"w{n}": host_facts("manager") for n in range(former)} | {f"w{former}": host_facts("worker")}
    return cluster, facts


@pytest.mark.parametrize(
    ("allowed", "counts"),
    [
        (True, {"managers": 3, "former": 2}),
        (True, {"managers": 2, "former": 1}),
        (True, {"managers": 1, "former": 0}),
        (False, {"managers": 1, "former": 2}),
        (False, {"managers": 1, "former": 1}),
        (False, {"managers": 2, "former": 2}),
        (False, {"managers": 3, "former": 2, "down": 1}),
        (False, {"managers": 3, "former": 2, "unreachable": 1}),
        (True, {"managers": 4, "former": 1, "down": 1}),
    ],
)
def test_demotion_requires_remaining_majority(allowed: bool, counts: dict[str, int]) -> None:
    """Without one, the demoted managers could not be removed from Raft, and no leader could be elected again."""
    cluster, facts = session(**counts)
    assert len(demoted_managers(cluster, facts)) == counts["former"]
    if allowed:
        check_quorum_preserved(cluster, facts, cluster.hosts)
    else:
        with refused(Refusal.QUORUM_AT_RISK, naming="w0"):
            check_quorum_preserved(cluster, facts, cluster.hosts)
    check_quorum_preserved(cluster, facts, cluster.hosts_with_role("manager"))


def test_demoting_manager_warns_about_its_credentials() -> None:
    (warning,) = demotion_warnings(*session(managers=3, former=1))
    assert warning.startswith("w0 ")
    assert "secrets.rotate tokens" in warning
    assert demotion_warnings(*session(managers=3, former=0)) == []
