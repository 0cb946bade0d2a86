"""Test the fence against the primary's loop and a real Consul server. The stale worker never updates its report."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.storage.volumes.fence import FenceState, evaluate_fence
from fabfile.storage.volumes.model import Placement
from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import VolumeMount
from tests.integration.agents.orchestrator.test_network import JOB, Primary, primary, server, service
from tests.support.consul.kv_entries import from_api
from tests.support.kv_views import kv_view

__all__ = ["primary", "server"]

DB = service("db", volumes=(VolumeMount(source="data", target="/data"),))
FENCED = Placement("data", "w2", hold="restore", fenced=("w2",))


def place(cluster: Primary, placement: Placement) -> None:
    cluster.put(keys.VOLUMES.of("data"), placement.value())
    cluster.run()


def observe(cluster: Primary, down: str = "", previous: FenceState | None = None) -> FenceState:
    values = kv_view(from_api(cluster.consul.get("/v1/kv/?recurse")[1]))
    return evaluate_fence(kv_view(values), {"m1", "w2", "lb"} - {down}, FENCED, previous or FenceState())


@pytest.fixture
def cluster(primary: Primary) -> Primary:
    primary.add_worker()
    place(primary, Placement("data", "w2"))
    primary.deploy(DB, service("web", 2))
    primary.report("w2")
    primary.confirm()
    return primary


def test_a_hold_alone_leaves_the_instance_connected(cluster: Primary) -> None:
    assert observe(cluster) == FenceState()
    place(cluster, replace(FENCED, fenced=()))
    cluster.confirm()
    assert "db" not in cluster.assigned("w2")
    assert not observe(cluster).is_effective


def test_the_fence_needs_the_confirmation_of_every_other_live_host(cluster: Primary) -> None:
    place(cluster, FENCED)
    cluster.confirm(("m1", "router"), ("lb", "router"))
    first = observe(cluster)
    assert [(agent.host, agent.agent) for agent in first.pending] == [("lb", "balancer")]
    assert (observe(cluster, down="lb").is_effective, observe(cluster, down="lb").down) == (True, ("lb",))
    cluster.confirm()
    cluster.deploy(DB, service("web", 3))
    assert observe(cluster, previous=first).is_effective
    assert (observe(cluster).is_running, observe(cluster, down="w2").is_running) == (True, False)


def test_a_report_of_an_earlier_epoch_does_not_retain_the_endpoint(cluster: Primary) -> None:
    cluster.put(keys.REPORTS.of("w2"), {**cluster.get(keys.REPORTS.of("w2")), "epoch": cluster.lock.epoch})
    cluster.fail_over()
    place(cluster, FENCED)
    assert cluster.endpoints("db") == []


def test_the_service_follows_its_data_without_waiting_for_a_hung_worker(cluster: Primary) -> None:
    place(cluster, FENCED)
    place(cluster, replace(FENCED, host="m1", hold=None))
    assert [endpoint.host for endpoint in cluster.table().services["db"].endpoints] == ["m1"]


def test_other_services_of_a_fenced_host_still_drain(cluster: Primary) -> None:
    place(cluster, FENCED)
    cluster.deploy(DB, service("web", 0))
    assert [(e.host, e.draining) for e in cluster.table().services["web"].endpoints] == [("w2", True)]


def test_a_job_run_on_the_dead_host_does_not_delay_the_fence(cluster: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nexus_agents.orchestrator.cluster_view.DEAD_AFTER", 0)
    cluster.deploy(DB, replace(JOB, volumes=DB.volumes))
    cluster.put(keys.JOB_RUN_REQUESTS.of("job"), True)
    cluster.run()
    cluster.report("w2")
    cluster.consul.put("/v1/catalog/deregister", {"Node": "w2"})
    cluster.run()
    assert "job" in cluster.assigned("w2")
    place(cluster, FENCED)
    cluster.confirm()
    assert observe(cluster, down="w2").is_effective
