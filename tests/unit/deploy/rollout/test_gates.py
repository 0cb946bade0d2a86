"""Tests for the health gates between deploy waves, with fake responses from each Consul server."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common import polling
from fabfile.common.errors import ApplyError
from fabfile.config.model.cluster import Cluster, Host
from fabfile.deploy.plan.diff import HostPlan, diff_host
from fabfile.deploy.plan.waves import Wave
from fabfile.deploy.rollout import execute, gates
from fabfile.deploy.rollout.execute import _retire_orchestrator
from fabfile.deploy.rollout.gates import WaveGates
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.remote import HostTokens
from tests.support.samples.cluster import active, bare_facts, desired_manifest, facts_for, make_cluster
from tests.support.samples.plans import cluster_plan

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager", w1="worker")
LEADER, HEALTH, MEMBERS = "/v1/status/leader", "/v1/operator/autopilot/health", "/v1/agent/members"
PEERS = "/v1/status/peers"


class FakeServer:
    """A fake host whose Consul maps each path to (status, body). Any other path returns 500."""

    def __init__(self, name: str, responses: Mapping[str, tuple[int, str]], cluster: Cluster = CLUSTER) -> None:
        self.host, self.token, self._responses = cluster.host(name), None, responses
        self.tokens = HostTokens(self.host)

    is_disconnected = False

    @property
    def http(self) -> FakeServer:
        return self

    def request(self, _method: str, path: str, *_: object) -> HttpResponse:
        status, body = self._responses.get(path.partition("?")[0], (500, "No cluster leader"))
        return HttpResponse(status, {}, body.encode())

    def run(self, *_: object, **__: object) -> CommandResult:
        return CommandResult(0, b"", "")


class FakeSession(dict[str, FakeServer]):
    """A fake session, by host name."""

    def select(self, hosts: Iterable[Host]) -> list[FakeServer]:
        return [self[h.name] for h in hosts]


def server(name: str, responses: Mapping[str, tuple[int, str]]) -> Any:
    return FakeServer(name, responses)


def healthy(**serf: str) -> str:
    servers = [{"ID": n, "Name": n, "SerfStatus": s, "Healthy": s == "alive", "Voter": True} for n, s in serf.items()]
    return json.dumps({"Servers": servers})


def pool(*alive: str) -> tuple[int, str]:
    return 200, json.dumps([{"Name": h.name, "Status": 1 if h.name in alive else 4} for h in CLUSTER.hosts])


@pytest.mark.parametrize("body", ["Your IP is issuing too many concurrent connections", "", "[]", '"x"', '{"Servers": 3}'])
def test_429_without_server_list_falls_back_to_next_server(body: str) -> None:
    """Consul uses 429 both for its connection limit and for an unhealthy quorum."""
    limited = server("m1", {LEADER: (200, '"10.0.0.1:8300"'), HEALTH: (429, body)})
    responsive = server("m2", {LEADER: (200, '"10.0.0.1:8300"'), HEALTH: (429, healthy(m1="failed", m2="alive"))})
    assert gates.fetch_quorum([limited]) is None
    quorum = gates.fetch_quorum([limited, responsive])
    assert quorum is not None
    assert quorum.healthy == {"m2"}


def test_partitioned_server_does_not_hide_leader() -> None:
    partitioned, other = server("m1", {LEADER: (200, '""')}), server("m2", {LEADER: (200, '"10.0.0.3:8300"')})
    addresses = {"m1": ["10.0.0.1"], "m2": ["10.0.0.2"], "m3": ["10.0.0.3"], "w1": []}
    assert gates.find_leader(CLUSTER, lambda h: addresses[h.name], [partitioned, other]) == "m3"
    assert gates.find_leader(CLUSTER, lambda h: addresses[h.name], [partitioned]) is None


def test_previously_partitioned_manager_does_not_fail_worker_gate() -> None:
    """m1 is running but sees no other member alive, so the gate of w1 must query a healthy server."""
    responses = {LEADER: (200, '"10.0.0.2:8300"'), HEALTH: (429, healthy(m1="failed", m2="alive", m3="alive"))}
    session: Any = FakeSession(
        {
            "m1": server("m1", {LEADER: (200, '""'), MEMBERS: pool("m1")}),
            **{n: server(n, {**responses, MEMBERS: pool("m2", "m3", "w1")}) for n in ("m2", "m3")},
            "w1": server("w1", {}),
        }
    )
    facts = {h.name: bare_facts(units={"consul.service": active()}) for h in CLUSTER.hosts}
    plans: dict[str, HostPlan] = {"w1": diff_host("w1", desired_manifest("w1"), bare_facts())}
    plan = cluster_plan(facts, plans, cluster=CLUSTER)
    messages: list[str] = []
    progress: Any = SimpleNamespace(step=print, notice=lambda name, text: messages.append(f"{name}: {text}"))
    WaveGates(session, plan, lambda _: None, progress).after(Wave("workers", ("w1",)))
    assert messages == [
        "m1: its Consul is unreachable from its peers; already unhealthy before the deploy, so not waiting for it"
    ]


def test_new_manager_gets_longer_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may reuse the name of a removed member, which Consul reserves for 30 s. Others keep the normal timeout."""
    timeouts: dict[str, float] = {}
    monkeypatch.setattr(gates, "wait_for_members", lambda *_: None)
    monkeypatch.setattr(
        gates,
        "wait_for_quorum",
        lambda remote, _, timeout=gates.HEALTHY_TIMEOUT: timeouts.update({remote.host.name: timeout}),
    )
    responses = {LEADER: (200, '"10.0.0.1:8300"'), HEALTH: (200, healthy(m1="alive", m2="alive", m3="alive"))}
    session: Any = FakeSession({n: server(n, responses) for n in ("m1", "m2", "m3")})
    facts = {h.name: bare_facts(units={"consul.service": active()}) for h in CLUSTER.hosts} | {"m2": bare_facts()}
    plans = {n: diff_host(n, desired_manifest("m1"), bare_facts()) for n in ("m2", "m3")}
    plan = cluster_plan(facts, plans, cluster=CLUSTER)
    progress: Any = SimpleNamespace(step=print, notice=lambda *_: None)
    wave_gates = WaveGates(session, plan, lambda _: None, progress)
    wave_gates.after(Wave("manager", ("m2",)))
    wave_gates.after(Wave("manager", ("m3",)))
    assert timeouts == {"m2": gates.REJOIN_TIMEOUT, "m3": gates.HEALTHY_TIMEOUT}
    assert gates.REJOIN_TIMEOUT > 3 + 30 + 20


def test_acl_sync_includes_managers_deployed_before_election() -> None:
    """Of five managers, only m1 was deployed. A leader is elected once m3 is up, and the sync must then cover m2 too."""
    five = make_cluster(**dict.fromkeys(("m1", "m2", "m3", "m4", "m5"), "manager"))
    names = [h.name for h in five.hosts]
    alive = json.dumps([{"Name": n, "Status": 1} for n in names])
    responses = {LEADER: (200, '"10.0.0.3:8300"'), HEALTH: (200, healthy(m1="alive", m2="alive", m3="alive"))}
    session: Any = FakeSession({n: FakeServer(n, {LEADER: (200, '""')}, five) for n in names})
    facts = {n: bare_facts(units={"consul.service": active()} if n == "m1" else {}) for n in names}
    plans = {n: diff_host(n, desired_manifest("m1"), bare_facts()) for n in names if n != "m1"}
    plan = cluster_plan(facts, plans, cluster=five)
    synced: list[list[str]] = []
    progress: Any = SimpleNamespace(step=print, notice=lambda *_: None)
    wave_gates = WaveGates(session, plan, lambda hosts: synced.append(list(hosts)), progress)
    wave_gates.after(Wave("manager", ("m2",)))
    assert synced == []
    session.update({n: FakeServer(n, {**responses, MEMBERS: (200, alive)}, five) for n in names})
    wave_gates.after(Wave("manager", ("m3",)))
    assert synced == [["m2", "m3"]]


@pytest.mark.parametrize(
    ("leader", "new", "synced"),
    [("10.0.0.1:8300", "m3", True), ("10.0.0.1:8300", "w1", True), ("", "m3", False), ("", "w1", True)],
)
def test_acl_sync_is_deferred_until_first_leader_can_be_elected(
    monkeypatch: pytest.MonkeyPatch, leader: str, new: str, synced: bool
) -> None:
    """The first deploy failed on m3, which m1 and m2 need to elect a leader. With a leader, ACLs are synced first."""
    monkeypatch.setattr(gates, "NEW_LEADER_TIMEOUT", 0.0)
    sync_calls: list[object] = []

    def sync(servers: object, *_: object) -> None:
        sync_calls.append(servers)
        raise InterruptedError

    monkeypatch.setattr(execute.acl_sync, "sync_acls", sync)
    session: Any = FakeSession({n: server(n, {LEADER: (200, f'"{leader}"')}) for n in ("m1", "m2", "m3", "w1")})
    facts = {n: bare_facts(units={"consul.service": active()}) for n in ("m1", "m2")}
    plans = {new: diff_host(new, desired_manifest("m1"), bare_facts())}
    plan = cluster_plan(facts, plans, cluster=CLUSTER, deployed_hosts=frozenset(("m1", "m2")), acl_stale=True)
    progress: Any = SimpleNamespace(step=print, notice=lambda *_: None)
    with suppress(InterruptedError):
        execute.AclSync(session, plan, progress).before_waves()
    assert bool(sync_calls) == synced


@pytest.mark.parametrize("running", [("m1",), ()])
def test_gate_passes_before_first_election_with_missing_manager(running: tuple[str, ...]) -> None:
    """The first election needs every manager in hosts.yml, so two of three cannot have a leader yet."""
    session: Any = FakeSession({n: server(n, {LEADER: (200, '""'), PEERS: (200, "[]")}) for n in ("m1", "m2", "m3", "w1")})
    facts = {n: bare_facts(units={"consul.service": active()}) for n in running}
    plans = {n: diff_host(n, desired_manifest("m1"), bare_facts()) for n in ("m1", "m2") if n not in running}
    messages: list[str] = []
    progress: Any = SimpleNamespace(step=print, notice=lambda name, text: messages.append(f"{name}: {text}"))
    wave_gates = WaveGates(session, cluster_plan(facts, plans, cluster=CLUSTER), lambda _: None, progress)
    wave_gates.after(Wave("manager", tuple(plans)))
    assert messages == ["m2: 2 of 3 managers: the cluster starts for the first time when all are deployed"]


@pytest.mark.parametrize(
    ("voters", "expected"),
    [
        ("m1", []),
        ("m1 m2", ["Consul has no leader while this host restarts: 2 managers are too few; services keep running"]),
        ("m1 m2 m3", []),
    ],
)
def test_restart_that_loses_quorum_is_reported(voters: str, expected: list[str]) -> None:
    """Only two managers remain while the third is being replaced."""
    servers = [{"Name": name, "Healthy": True, "Voter": True} for name in voters.split()]
    responses = {HEALTH: (200, json.dumps({"Servers": servers})), LEADER: (200, '"10.0.0.1:8300"')}
    running = facts_for(desired_manifest("m1"))
    changed = {
        "m1": diff_host(
            "m1", desired_manifest("m1"), replace(running, stamps={**running.stamps, "consul.service": "another"})
        )
    }
    messages: list[str] = []
    progress: Any = SimpleNamespace(step=print, notice=lambda _, text: messages.append(text))
    session: Any = FakeSession({"m1": server("m1", responses)})
    plan = cluster_plan({"m1": running}, changed, cluster=CLUSTER)
    WaveGates(session, plan, lambda _: None, progress).before(Wave("manager", ("m1",)))
    assert messages == expected


@pytest.mark.parametrize(
    ("peers", "expected"),
    [((200, "[]"), True), ((200, '["10.0.0.1:8300"]'), False), ((500, ""), False), ((200, "3"), False), ((200, ""), False)],
)
def test_only_empty_peer_list_means_never_started(peers: tuple[int, str], expected: bool) -> None:
    """A cluster that has lost its quorum still has peers."""
    assert gates.has_never_started([server("m1", {PEERS: peers}), server("m2", {})]) == expected


@pytest.mark.parametrize("body", ["", "3", "null"])
def test_invalid_response_of_retired_manager_is_ignored(body: str) -> None:
    """Its orchestrator has already stopped, so the response does not matter."""
    _retire_orchestrator(server("m1", {"/v1/agent/services": (200, body)}))


@pytest.mark.parametrize("outcome", ["healthy", "behind", "no leader"])
def test_just_restarted_server_is_checked_again(monkeypatch: pytest.MonkeyPatch, outcome: str) -> None:
    """Autopilot's data is up to 2 s old. A server that still lags is unhealthy, even if the leader is lost meanwhile."""
    voters = [{"Name": name, "Healthy": name != "m2", "Voter": True} for name in ("m1", "m2", "m3")]
    responses = {LEADER: (200, '"10.0.0.1:8300"'), HEALTH: (429, json.dumps({"Servers": voters}))}
    later = {"healthy": {HEALTH: (200, healthy(m1="alive", m2="alive", m3="alive"))}, "no leader": {LEADER: (200, '""')}}
    clock = SimpleNamespace(monotonic=itertools.count().__next__, sleep=lambda _: responses.update(later.get(outcome, {})))
    monkeypatch.setattr(polling, "time", clock)
    quorum = gates.fetch_stable_quorum([server("m1", responses)])
    assert quorum is not None
    assert ("m2" in quorum.healthy) == (outcome == "healthy")


@pytest.mark.parametrize(
    ("states", "gives_up_at"),
    [
        (["connection refused", "no leader", "1 of 3 servers", "2 of 3 servers", ""], None),
        (["connection refused", "no leader", "connection refused", "no leader", ""], 150),
        ([f"{n} entries behind" for n in range(100)], 650),
    ],
    ids=["progress", "crash loop", "endless"],
)
def test_gate_waits_while_host_makes_progress(
    monkeypatch: pytest.MonkeyPatch, states: list[str], gives_up_at: int | None
) -> None:
    """Each state lasts 50 s, and the gate's timeout is 60 s."""
    now = [0]

    def sleep(_: float) -> None:
        now[0] += 50

    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    failed_at = None
    try:
        gates.wait_for_unit(lambda: states[now[0] // 50], "m1", "consul.service", server("m1", {}))
    except ApplyError:
        failed_at = now[0]
    assert failed_at == gives_up_at
