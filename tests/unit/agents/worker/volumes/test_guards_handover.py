"""Test that a renamed service starts only after the old service has stopped using its volume."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.common.consul import Consul
from nexus_agents.protocol.reports import WaitReason
from nexus_agents.protocol.spec import Group, Replicas, ServiceSpec, VolumeMount
from nexus_agents.worker import agent, systemd
from nexus_agents.worker.lifecycle import Unit
from nexus_agents.worker.volumes.guards import VolumeHandover
from tests.support.messages import make_spec

UP = {"db": Unit("r1", "active")}


def spec(name: str, volume: str = "data") -> ServiceSpec:
    return make_spec(name, replicas=Replicas(all=True), volumes=(VolumeMount(source=volume, target="/data"),))


def test_start_waits_only_for_volumes_of_removed_services() -> None:
    """Two services that are both assigned may share a volume."""
    handover = VolumeHandover()
    handover.update({"db": spec("db"), "pg": spec("pg")}, UP, ())
    assert handover.start_blocker(spec("pg")) == ""
    for units in (UP, {}):
        handover.update({}, units, () if units else ("db",))
        assert handover.start_blocker(spec("pg")) == "waiting for db to stop, because it may still write to data"
        assert handover.start_blocker(spec("web", "other")) == ""


@pytest.mark.parametrize("stop_first", [True, False])
def test_only_a_start_first_service_shares_a_volume_with_its_old_instance(stop_first: bool) -> None:
    handover = VolumeHandover()
    handover.update({}, UP, ())
    assert bool(handover.start_blocker(replace(spec("db"), slot=2, in_place=stop_first))) is stop_first


@pytest.mark.parametrize(("state", "starts"), [("active", False), ("deactivating", False), ("inactive", True)])
def test_worker_waits_for_old_service_to_stop(
    state: str, starts: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent has just started and never saw an assignment for the old name."""
    monkeypatch.setattr(agent, "RUNTIME_DIR", str(tmp_path))
    worker = agent.WorkerAgent({"host": "w1", "address": "::1", "state": str(tmp_path)}, Consul(None))
    verbs: list[str] = []
    monkeypatch.setattr(systemd, "list_pulls", dict)
    monkeypatch.setattr(worker, "_assignments", agent.StoredAssignment(epoch=1, services={"pg": spec("pg")}))
    monkeypatch.setattr(worker, "_execute", lambda steps, _: verbs.extend(step.verb for step in steps))
    monkeypatch.setattr(worker._unit_poll, "read", lambda *_: ({"db": Unit("r1", state)}, {}, 0.0))
    monkeypatch.setattr(worker._releases, "reconcile", lambda _: {})
    monkeypatch.setattr("nexus_agents.worker.network.is_ready", lambda _: True)
    worker._reconcile()
    assert ("start" in verbs) is starts
    assert worker._reporter.last_report().services["pg"].wait_reason is (None if starts else WaitReason.VOLUME_IN_USE)


@pytest.mark.parametrize("agent_restarted", [True, False])
def test_member_waits_until_a_proxy_has_replaced_the_single_server(agent_restarted: bool) -> None:
    handover, member = VolumeHandover(), replace(spec("db-1"), group=Group(name="db", member=1))
    specs = {"db": make_spec("db", revision="r2", group=Group(name="db")), "db-1": member}
    if not agent_restarted:
        handover.update({"db": spec("db")}, UP, ())
    for unit, waits in ((UP["db"], True), (Unit("r2", "deactivating", queued=True), True), (Unit("r2", "active"), False)):
        handover.update(specs, {"db": unit}, ())
        assert (bool(handover.start_blocker(member)), handover.start_blocker(specs["db"])) == (waits, "")
