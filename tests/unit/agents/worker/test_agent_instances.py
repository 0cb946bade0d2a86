"""Test how the worker handles the addresses and the published health of its instances."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.common.consul import ConsulError, parse_view
from nexus_agents.common.probes import CheckResult
from nexus_agents.protocol.reports import WaitReason
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker import network
from nexus_agents.worker.agent import WorkerAgent
from nexus_agents.worker.connections import Connection
from nexus_agents.worker.lifecycle import DRAIN_TIME, WITHDRAWAL_TIMEOUT, Unit
from tests.unit.agents.worker.test_agent import Host, at_address, kv_entries, make_assignment, report, spec
from tests.unit.agents.worker.test_agent import host as host

FIRST, SECOND = at_address(2), at_address(3, slot=2)
PASSING, FAILING = ("r1", True), ("r1", False)


def assign(agent: WorkerAgent, *specs: ServiceSpec) -> None:
    agent._on_assignments(parse_view(kv_entries(make_assignment(1, *specs))))


@pytest.fixture
def agent(host: Host) -> WorkerAgent:
    """An agent that runs two healthy instances of web."""
    agent = host.agent(**{"web": True, "web.2": True})
    assign(agent, FIRST, SECOND)
    host.run_for(agent, 10)
    assert (host.calls, host.listed()) == (["start web", "start web.2"], {"web": PASSING, "web.2": PASSING})
    host.calls.clear()
    del host.health_writes[:-1]
    return agent


def test_address_is_reused_only_after_its_holder_has_stopped(host: Host, agent: WorkerAgent) -> None:
    host.state_after_stop = "deactivating"
    assign(agent, FIRST, at_address(3, "api"))
    host.run_for(agent, 10)
    assert host.calls == ["stop web.2"]
    assert (report(agent)["api"].wait_reason, report(agent)["web.2"].address) == (
        WaitReason.NETWORK_NOT_READY,
        SECOND.address,
    )
    host.units["web.2"] = replace(host.units["web.2"], active="inactive")
    host.run_for(agent, 1)
    assert host.calls == ["stop web.2", "start api"]


def test_instances_can_exchange_their_addresses(host: Host, agent: WorkerAgent) -> None:
    assign(agent, at_address(3), at_address(2, slot=2))
    host.run_for(agent, 10)
    assert host.calls == ["stop web", "stop web.2", "start web", "start web.2"]
    assert host.health_writes[-1]["instances"]["web"]["address"] == SECOND.address


def test_drain_begins_when_the_withdrawal_is_stored(host: Host, agent: WorkerAgent) -> None:
    store, host.health.put.side_effect = host.health.put.side_effect, ConsulError("no leader")
    assign(agent, FIRST)
    host.run_for(agent, 3)
    host.health.put.side_effect = store
    host.run_for(agent, DRAIN_TIME)
    assert (host.calls, host.listed()) == ([], {"web": PASSING})
    host.run_for(agent, 1)
    assert host.calls == ["stop web.2"]


def open_request(host: Host, agent: WorkerAgent) -> None:
    """Keep web.2 busy with a load balancer's request, so that its check times out."""
    assign(agent, FIRST, replace(SECOND, routed=True, drain_timeout=45))
    host.connections = [Connection(port=8080, peer="198.19.7.1", peer_port=40000)]
    host.results["web.2"] = CheckResult(False, timed_out=True)
    host.run_for(agent, 1)


def test_restart_waits_for_the_open_request(host: Host, agent: WorkerAgent) -> None:
    open_request(host, agent)
    (request := host.directory / "web.2.restart").touch()
    host.run_for(agent, 40)
    assert host.calls == []
    assert request.stat().st_size, "restart.sh would have given up"
    host.connections = []
    host.run_for(agent, 1)
    assert host.calls == ["restart web.2"]


def test_drain_timeout_outlives_the_spec_and_the_agent(host: Host, agent: WorkerAgent) -> None:
    open_request(host, agent)
    assign(agent, FIRST)
    host.run_for(agent, 20)
    restarted = host.agent()
    host.run_for(restarted, 25)
    assert host.calls == []
    host.run_for(restarted, 1)
    assert host.calls == ["stop web.2"]


def test_present_image_starts_without_a_pull(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nexus_agents.common.docker_api.inspect", lambda *_: {"Id": "sha256:1"})
    monkeypatch.setattr("nexus_agents.worker.images.present.RUNTIME_DIR", str(host.directory))
    agent = host.agent()
    assign(agent, replace(FIRST, image="nginx:1"))
    host.run_for(agent, 1)
    assert host.calls == ["start web"]


def test_instance_stops_although_consul_stays_down(host: Host, agent: WorkerAgent) -> None:
    host.health.put.side_effect = ConsulError("no leader")
    assign(agent, FIRST)
    host.run_for(agent, WITHDRAWAL_TIMEOUT + 3)
    assert host.calls == ["stop web.2"]


def test_requested_restart_drains_first(host: Host, agent: WorkerAgent) -> None:
    (host.directory / "web.2.restart").touch()
    host.run_for(agent, DRAIN_TIME)
    assert (host.calls, host.listed(), report(agent)["web.2"].passing) == ([], {"web": PASSING}, False)
    host.run_for(agent, 10)
    assert (host.calls, host.listed()) == (["restart web.2"], {"web": PASSING, "web.2": PASSING})


def test_restarted_agent_keeps_checking_an_older_revision(
    host: Host, agent: WorkerAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "is_ready", lambda _: False)
    assign(agent, replace(FIRST, revision="r2"), SECOND)
    host.results = {"web": None, "web.2": None}
    restarted = host.agent()
    host.run_for(restarted, 10)
    assert (host.calls, len(host.health_writes)) == ([], 1)
    host.results["web"] = CheckResult(False)
    host.run_for(restarted, 1)
    assert host.listed() == {"web": FAILING, "web.2": PASSING}


def test_instance_without_a_stored_check_is_published_after_its_first_check(host: Host) -> None:
    host.store_assignment(make_assignment(1, spec()))
    host.units["web"], host.results["web"] = Unit("r1", "active"), None
    agent = host.agent()
    host.run_for(agent, 2)
    assert (host.health_writes, agent._reporter.last_report()) == ([], None)
    host.results["web"] = CheckResult(True)
    host.run_for(agent, 1)
    assert (host.calls, host.listed()) == ([], {"web": PASSING})


@pytest.mark.usefixtures("agent")
def test_stale_health_is_corrected_after_a_reboot(host: Host) -> None:
    host.units.clear()
    host.run_for(host.agent(), 1)
    assert host.listed() == {}


def test_result_does_not_apply_to_the_next_process(host: Host, agent: WorkerAgent) -> None:
    host.results["web"], host.units["web"] = None, replace(host.units["web"], pid=2)
    host.units["web.2"] = replace(host.units["web.2"], queued=True)
    host.run_for(agent, 1)
    assert host.listed() == {"web": FAILING, "web.2": FAILING}


def test_queued_start_is_not_repeated(host: Host, agent: WorkerAgent) -> None:
    host.units["web"] = replace(host.units["web"], active="inactive", queued=True)
    host.run_for(agent, 30)
    assert host.calls == []


def test_changed_key_is_repaired_once(host: Host, agent: WorkerAgent) -> None:
    [health] = host.health_writes
    host.health_writes.append(None)
    host.run_for(agent, 5)
    assert host.health_writes == [health, None, health]


def test_instances_stay_listed_at_shutdown(host: Host, agent: WorkerAgent) -> None:
    agent._publisher.announce_shutdown(0)
    agent._publisher.sync()
    assert host.listed() == {"web": FAILING, "web.2": FAILING}


def test_instance_is_published_before_it_is_reported(host: Host, agent: WorkerAgent) -> None:
    host.results["web.3"] = CheckResult(True)
    assign(agent, FIRST, SECOND, at_address(4, slot=3))
    for _ in range(3):
        agent._reconcile()
    published = []
    host.consul.put.side_effect = lambda *_, **__: published.append(host.listed().get("web.3"))
    agent._reporter.write()
    assert published == [PASSING]
