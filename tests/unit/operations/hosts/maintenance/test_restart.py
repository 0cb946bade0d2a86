"""Tests for `host.restart`: one host at a time, under the cluster lock, with quorum and health checks."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.errors import ApplyError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Host
from fabfile.operations.hosts.maintenance import restart
from fabfile.operations.hosts.maintenance.restart import plan_restart, run_restart
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.network.links import Link
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.ssh.execute import CommandResult
from nexus_agents.protocol.call_messages import LinkState
from tests.support.refusals import refused
from tests.support.samples.cluster import make_cluster
from tests.support.sessions import StubSession
from tests.support.unit_timeouts import longest_restart

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager", w1="worker")


class FakeRemote:
    """A fake host with systemd and Consul.

    Args:
        calls: The lock and restart operations, shared by all hosts.
        unhealthy: The managers that Consul reports as failed.
        broken: The units that fail after every start.
    """

    def __init__(self, host: Host, calls: list[str], unhealthy: set[str], broken: set[str]) -> None:
        self.host, self.token, self._calls, self._unhealthy, self._broken = host, None, calls, unhealthy, broken

    is_disconnected = False

    @property
    def http(self) -> FakeRemote:
        return self

    def open(self) -> None: ...

    def reset(self) -> None: ...

    def request(self, _method: str, path: str, *_: object) -> HttpResponse:
        statuses = {name: "failed" if name in self._unhealthy else "alive" for name in ("m1", "m2", "m3")}
        servers = [{"Name": name, "Healthy": True, "Voter": True, "SerfStatus": serf} for name, serf in statuses.items()]
        responses: dict[str, object] = {
            "/v1/status/leader": "192.0.2.2:8300",
            "/v1/operator/autopilot/health": {"Servers": servers},
            "/v1/agent/members": [{"Name": h.name, "Status": 1} for h in CLUSTER.hosts],
        }
        return HttpResponse(200, {}, json.dumps(responses[path.partition("?")[0]]).encode())

    def run_script(self, _text: str, *args: str, **_: object) -> CommandResult:
        self._calls.append(f"{self.host.name} {args[1]}")
        return CommandResult(0, b"taken \n", "")

    def run(self, argv: list[str], *_: object, **__: object) -> CommandResult:
        unit = argv[-1].removesuffix(".service")
        if argv[1] in ("restart", "reload-or-restart", "reset-failed"):
            self._calls.append(f"{self.host.name} {argv[1]} {unit}")
        state = "failed" if unit in self._broken else "active"
        return CommandResult(0, f"Id={unit}.service\nLoadState=loaded\nActiveState={state}\nSubState=x\n".encode(), "")


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.setattr(restart, "_STARTUP_DELAY", 0.0)
    monkeypatch.setattr(restart, "_UNMANAGED_UNIT_TIMEOUT", 0.0)
    monkeypatch.setattr(restart, "StateDirectory", lambda _: _FakeStateDirectory())
    return []


class _FakeStateDirectory:
    """A fake state directory that has the hosts' addresses."""

    def addresses(self) -> dict[str, HostAddress]:
        return {h.name: HostAddress("10.0.0.9", "10.0.0.9", mesh=h.ssh) for h in CLUSTER.hosts}


def make_session(calls: list[str], unhealthy: Iterable[str] = (), broken: Iterable[str] = ()) -> Any:
    return StubSession(CLUSTER, {h.name: FakeRemote(h, calls, {*unhealthy}, {*broken}) for h in CLUSTER.hosts})


def restart_all(session: Any, unit: str) -> None:
    run_restart(session, plan_restart(session, CLUSTER.hosts, unit), "a test", lambda *_: None)


def restarts(calls: list[str]) -> list[str]:
    return [line for line in calls if "restart" in line]


def test_consul_restarts_one_host_at_a_time_under_lock(calls: list[str]) -> None:
    """m2 is the Raft leader, so it is the last manager."""
    restart_all(make_session(calls), "consul")
    assert restarts(calls) == [f"{name} restart consul" for name in ("m1", "m3", "m2", "w1")]
    assert sorted(calls[:4]) == ["m1 take", "m2 take", "m3 take", "w1 take"]
    assert sorted(calls[-4:]) == ["m1 release", "m2 release", "m3 release", "w1 release"]


def test_restart_timeout_exceeds_systemd_timeouts(calls: list[str]) -> None:
    session = make_session(calls)
    session["w1"].run = run = Mock(wraps=session["w1"].run)
    restart_all(session, "consul")
    [timeout] = [call.kwargs["timeout"] for call in run.call_args_list if call.args[0][1] == "restart"]
    assert timeout > longest_restart()


def test_degraded_quorum_is_refused_before_any_restart(calls: list[str]) -> None:
    with refused(Refusal.QUORUM_AT_RISK, naming=("m1", "m3 is unreachable from its peers")):
        restart_all(make_session(calls, unhealthy=["m3"]), "consul")
    assert calls == []


def test_quorum_is_checked_again_after_confirmation(calls: list[str]) -> None:
    """A manager may fail while the operator reads the prompt."""
    unhealthy = set[str]()
    session: Any = StubSession(CLUSTER, {h.name: FakeRemote(h, calls, unhealthy, set()) for h in CLUSTER.hosts})
    planned = plan_restart(session, CLUSTER.hosts, "consul")
    unhealthy.add("m3")
    with refused(Refusal.QUORUM_AT_RISK):
        run_restart(session, planned, "a test", lambda *_: None)
    assert restarts(calls) == []


def test_unmanaged_unit_restarts_without_lock(calls: list[str]) -> None:
    """A failed unit is reset first. If it fails again, the remaining hosts are skipped."""
    restart_all(make_session(calls), "docker")
    assert calls == [f"{h.name} restart docker" for h in CLUSTER.hosts]
    calls.clear()
    with pytest.raises(ApplyError, match=r"^m1: docker.service is still unhealthy after 0 s: it is failed") as failed:
        restart_all(make_session(calls, broken=["docker"]), "docker")
    assert calls == ["m1 reset-failed docker", "m1 restart docker"]
    assert failed.value.hint == "inv host.logs m1 --unit docker.service"


def test_docker_restart_on_multiple_workers_is_refused(calls: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "CLUSTER", make_cluster(m1="manager", w1="worker", w2="worker"))
    with refused(Refusal.OUTAGE_RISK):
        restart_all(make_session(calls), "docker")
    assert calls == []


def test_firewall_is_reloaded_instead_of_restarted(calls: list[str]) -> None:
    restart_all(make_session(calls), "nexus-firewall")
    assert restarts(calls) == [f"{h.name} reload-or-restart nexus-firewall" for h in CLUSTER.hosts]


def fake_links(monkeypatch: pytest.MonkeyPatch, is_down: Callable[[str], bool]) -> None:
    def measure(_session: object, targets: dict[str, set[str]], *_: object) -> tuple[list[Link], list[object]]:
        [(source, peers)] = targets.items()
        return [Link(source, peer, LinkState.NO_HANDSHAKE if is_down(peer) else LinkState.UP) for peer in peers], []

    monkeypatch.setattr(restart, "measure_links", measure)


def test_mesh_restarts_on_leader_last_and_ignores_links_that_were_down(
    calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_links(monkeypatch, lambda peer: peer == "w1")
    restart_all(make_session(calls), "nexus-mesh")
    assert restarts(calls) == [f"{name} restart nexus-mesh" for name in ("m1", "m3", "m2", "w1")]


def test_mesh_restart_stops_at_a_host_whose_links_do_not_return(calls: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    fake_links(monkeypatch, lambda _: bool(restarts(calls)))
    monkeypatch.setattr("fabfile.deploy.rollout.gates.HEALTHY_TIMEOUT", 0.0)
    with pytest.raises(ApplyError):
        restart_all(make_session(calls), "nexus-mesh")
    assert restarts(calls) == ["m1 restart nexus-mesh"]


def test_mesh_restart_is_refused_if_the_quorum_needs_the_host(calls: list[str]) -> None:
    with refused(Refusal.QUORUM_AT_RISK, naming="m1"):
        restart_all(make_session(calls, unhealthy=["m3"]), "nexus-mesh")
    assert restarts(calls) == []
