"""Tests for the order in which a deploy changes hosts."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from fabfile.config.model.cluster import Cluster
from fabfile.deploy.plan.diff import HostPlan, UnitAction, UnitChange, diff_host
from fabfile.deploy.plan.waves import Wave, plan_waves
from fabfile.session.facts.manifest import Manifest, text_file
from fabfile.session.facts.paths import MESH_PEERS_FILE, MESH_UNIT
from tests.support.samples.cluster import bare_facts, facts_for, make_cluster

DESIRED = Manifest(files=(text_file("/a", "a"),))
CLUSTER = make_cluster(
    m1="manager worker",
    m2="manager",
    w1="worker",
    m3="manager loadbalancer",
    w2="worker",
    lb1="loadbalancer",
    lb2="worker loadbalancer",
)
MANAGERS = ["m1", "m2", "m3"]


def plans(cluster: Cluster, *unchanged: str) -> dict[str, HostPlan]:
    """Return a plan for every host. The plans of the `unchanged` hosts are empty."""
    facts = {h.name: facts_for(DESIRED) if h.name in unchanged else bare_facts() for h in cluster.hosts}
    return {name: diff_host(name, DESIRED, fact) for name, fact in facts.items()}


def order(cluster: Cluster, *unchanged: str, running: list[str] = MANAGERS, leader: str | None = None) -> list[str]:
    return [" ".join(w.hosts) for w in plan_waves(cluster, plans(cluster, *unchanged), running, leader)]


def test_first_deploy_is_a_single_wave() -> None:
    """With no manager running, there is no quorum to protect."""
    assert order(CLUSTER, running=[]) == ["m1 m2 w1 m3 w2 lb1 lb2"]
    assert order(CLUSTER, "w1", "m2", running=[]) == ["m1 m3 w2 lb1 lb2"]


def test_managers_change_one_at_a_time_with_leader_last() -> None:
    assert order(CLUSTER, leader="m1")[:3] == ["m2", "m3", "m1"]
    assert order(CLUSTER, leader="m2")[:3] == ["m1", "m3", "m2"]
    assert order(CLUSTER)[:3] == ["m1", "m2", "m3"]


def test_new_managers_follow_existing_managers() -> None:
    """The existing managers' firewalls must allow a new manager before it joins."""
    assert order(CLUSTER, running=["m2", "m3"], leader="m2")[:3] == ["m3", "m2", "m1"]
    assert order(CLUSTER, running=["m3"], leader="m3")[:3] == ["m3", "m1", "m2"]


def test_manager_listed_in_first_goes_first_unless_leader() -> None:
    """A worker that is listed keeps its place."""
    waves = plan_waves(CLUSTER, plans(CLUSTER), MANAGERS, "m1", ["m3", "w2"])
    assert [" ".join(w.hosts) for w in waves][:5] == ["m3", "m2", "m1", "w1", "w2"]
    waves = plan_waves(CLUSTER, plans(CLUSTER), MANAGERS, "m1", ["m1"])
    assert [" ".join(w.hosts) for w in waves][:3] == ["m2", "m3", "m1"]


def test_former_managers_change_one_at_a_time() -> None:
    """Each counts toward the quorum until it has been changed."""
    cluster = make_cluster(m1="manager", **{f"w{n}": "worker" for n in range(10)}, lb1="loadbalancer")
    waves = plan_waves(cluster, plans(cluster, "m1"), ["m1"], "m1", former=["w3", "w1", "lb1"])
    assert [" ".join(w.hosts) for w in waves] == ["w1", "w3", "lb1", "w0 w2 w4", "w5 w6 w7", "w8 w9"]


def test_workers_follow_managers_and_balancers_come_last() -> None:
    """Load balancers change one at a time, even if they are also workers."""
    assert order(CLUSTER)[3:] == ["w1", "w2", "lb1", "lb2"]
    assert [w.title for w in plan_waves(CLUSTER, plans(CLUSTER), MANAGERS, None)] == [
        "manager",
        "manager",
        "manager",
        "workers",
        "workers",
        "load balancer",
        "load balancer",
    ]


def test_workers_change_in_batches_of_one_third() -> None:
    cluster = make_cluster(m1="manager", **{f"w{n}": "worker" for n in range(10)})
    assert order(cluster, "m1", running=["m1"]) == ["w0 w1 w2", "w3 w4 w5", "w6 w7 w8", "w9"]


def test_unchanged_hosts_are_in_no_wave() -> None:
    assert order(CLUSTER, "m1", "w2", "lb1") == ["m2", "m3", "w1", "lb2"]
    assert order(CLUSTER, *(h.name for h in CLUSTER.hosts)) == []
    assert order(CLUSTER, *(h.name for h in CLUSTER.hosts), running=[]) == []
    assert plan_waves(CLUSTER, {}, MANAGERS, "m1") == []


def test_unselected_hosts_are_in_no_wave() -> None:
    only = {"w1": plans(CLUSTER)["w1"]}
    assert plan_waves(CLUSTER, only, MANAGERS, "m1") == [Wave("workers", ("w1",))]


@given(
    st.lists(
        st.sampled_from(["manager", "worker", "loadbalancer", "manager worker", "worker loadbalancer"]),
        min_size=1,
        max_size=12,
    ),
    st.data(),
)
def test_each_host_changes_once_and_managers_never_together(roles: list[str], data: st.DataObject) -> None:
    cluster = make_cluster(**{f"h{n}": r for n, r in enumerate(roles)})
    names = [h.name for h in cluster.hosts]
    managers = [h.name for h in cluster.hosts_with_role("manager")]
    unchanged = data.draw(st.sets(st.sampled_from(names)))
    leader = data.draw(st.sampled_from([None, *managers]))
    waves = plan_waves(cluster, plans(cluster, *unchanged), managers, leader)
    assert sorted(n for w in waves for n in w.hosts) == sorted(set(names) - unchanged)
    assert all(w.hosts for w in waves)
    if managers:
        assert all(len(w.hosts) == 1 for w in waves if set(w.hosts) & set(managers))
        changing = [n for w in waves for n in w.hosts if n in managers]
        assert leader not in changing[:-1]


def test_new_balancer_follows_existing_balancers() -> None:
    """They must know about it before it requests its first certificate."""
    waves = plan_waves(CLUSTER, plans(CLUSTER), MANAGERS, None, joining=["lb1"])
    assert [" ".join(w.hosts) for w in waves][-2:] == ["lb2", "lb1"]


def with_peers(before: str, after: str, **changes) -> dict[str, HostPlan]:
    """Return plans that replace the list of peers and reload the mesh. `changes` apply to the plan of m2."""
    actual, desired = (Manifest(files=(text_file(MESH_PEERS_FILE, text),)) for text in (before, after))
    reload = (UnitChange(UnitAction.RELOAD, MESH_UNIT, ""),)
    found = {h.name: replace(diff_host(h.name, desired, facts_for(actual)), units=reload) for h in CLUSTER.hosts}
    return found | {"m2": replace(found["m2"], **changes)}


def test_hosts_forget_a_removed_peer_at_once():
    waves = plan_waves(CLUSTER, with_peers("a\nb\n", "a\n"), MANAGERS, None)
    assert waves == [Wave("hosts", ("m1", "m2", "m3", "w1", "w2", "lb1", "lb2"))]


def test_changed_peer_reaches_one_host_at_a_time():
    assert len(plan_waves(CLUSTER, with_peers("a key1\nb\n", "a key2\n"), MANAGERS, None)) == len(CLUSTER.hosts)


def test_host_with_other_changes_keeps_its_own_wave_and_its_place():
    restart = (UnitChange(UnitAction.RESTART, "consul.service", ""),)
    waves = plan_waves(CLUSTER, with_peers("a\nb\n", "a\n", units=restart), MANAGERS, None)
    assert [" ".join(wave.hosts) for wave in waves] == ["m1", "m2", "m3 w1 w2 lb1 lb2"]
