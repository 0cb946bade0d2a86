"""Tests of alert evaluation by several hosts on one real Consul: each alert is sent once, even if hosts fail."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.alerts import evaluator, incidents, outbox, sender
from nexus_agents.alerts.dispatcher import Dispatcher
from nexus_agents.alerts.evaluator import Evaluator
from nexus_agents.common.consul import parse_view
from nexus_agents.common.runtime import wall_time
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import AlertState, HostFacts, Notification, NotificationState, Silence
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.jobs import JobResult, JobState, PastRun
from nexus_agents.protocol.leadership import Event, EventKind
from nexus_agents.protocol.ownership import Ownership, OwnershipState
from nexus_agents.protocol.reports import InstanceState, WorkerReport
from nexus_agents.protocol.spec import DesiredServices, Replicas
from tests.sim.consul_model.backends import RealConsul
from tests.support.alert_receivers import ReceivedRequests, http_receiver, mail_receiver
from tests.support.consul.fake_nodes import ConsulWithFakeNodes
from tests.support.consul.real_api import real_consul
from tests.support.kv_views import read_json, stored_json
from tests.support.local_servers import TIMEOUT
from tests.support.messages import make_instance_report, make_notification, make_spec
from tests.support.samples.backup_health import backup_values, failing_values

from .conftest import Clock
from .test_channels import PROGRAM

HOSTS = {"m1": ["manager"], "m2": ["manager"], "m3": ["manager"], "w1": ["worker"]}
RULES = {
    "no_primary": 1,
    "failover": 0,
    "host_dead": 1,
    "quorum": 1,
    "service_short": 1,
    "loop": 0,
    "release": 0,
    "disk": 85,
    "agent": 0,
    "snapshot": 3600,
    "certificate": 86400,
    "firewall": 0,
    "job": 0,
    "backup": 0,
    "restore_drill": 0,
}


class Cluster:
    def __init__(self, consul: RealConsul, receiver: ReceivedRequests, clock: Clock) -> None:
        self.consul, self.receiver, self.clock = consul, receiver, clock
        self.api = ConsulWithFakeNodes(None, f"127.0.0.1:{consul.port}", TIMEOUT)
        self.evaluators = {
            name: Evaluator(self.api.clone(), self.settings(name), ["m1", "m2", "m3"]) for name in ("m1", "m2")
        }

    def settings(self, host: str) -> dict[str, Any]:
        return {
            "host": host,
            "cluster": "prod",
            "hosts": HOSTS,
            "order": list(HOSTS),
            "rules": RULES,
            "repeat": 14400.0,
            "channels": {"webhook": {"url": f"{self.receiver.address}/hook"}},
            "heartbeat": f"{self.receiver.address}/ping",
        }

    def put(self, key: str, value: object) -> None:
        assert self.consul.call("PUT", f"/v1/kv/{key}", to_data(value))[2] is True

    def node(self, name: str, status: str) -> None:
        self.api.set_node(name, "192.0.2.9", status)

    def elect(self, host: str, epoch: int) -> str:
        session = self.consul.call("PUT", "/v1/session/create", {"LockDelay": "0s"})[2]["ID"]
        value = {"host": host, "epoch": epoch, "session": session}
        assert self.consul.call("PUT", f"/v1/kv/{keys.PRIMARY_LOCK}?acquire={session}", value)[2] is True
        return str(session)

    def entries(self) -> list[dict[str, Any]]:
        return self.api.get(f"/v1/kv/{keys.ALERT_OUTBOX}?recurse")[1] or []

    def state(self) -> AlertState:
        return from_data(AlertState, read_json(self.api, keys.ALERT_STATE)[1])

    def messages(self) -> list[Notification]:
        return [from_data(Notification, stored_json(e)) for e in self.entries() if not e["Key"].endswith("heartbeat")]

    def tick(self, *hosts: str) -> None:
        for host in hosts:
            self.evaluators[host].tick(
                {
                    keys.ALERT_OUTBOX + name: message
                    for name, message in parse_view(self.entries()).all(keys.ALERT_OUTBOX).items()
                },
                {},
            )


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul"), node_name="m1") as consul:
        yield consul


@pytest.fixture
def cluster(server: RealConsul, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Yield a healthy cluster with short alert delays, in which m1 is the primary."""
    for module, name, value in (
        (incidents, "GROUP_WAIT", 0.5),
        (incidents, "RESOLVE_DELAY", 0.5),
        (incidents, "MIN_INTERVAL", 0.5),
        (evaluator, "STATE_WRITE_INTERVAL", 0.2),
        (evaluator, "TAKEOVER_TIMEOUT", 1.5),
        (evaluator, "TAKEOVER_STAGGER", 0.5),
        (outbox, "SENDER_TIMEOUT", 1.5),
        (outbox, "RETRY_ROUND_DELAY", 1.0),
    ):
        monkeypatch.setattr(module, name, value)
    server.call("DELETE", f"/v1/kv/{keys.ROOT}?recurse")
    with http_receiver() as receiver:
        healthy = Cluster(server, receiver, clock)
        for name in ("m2", "m3", "w1"):
            healthy.node(name, "passing")
        healthy.elect("m1", 1)
        healthy.tick("m1", "m2")
        yield healthy


def test_dead_host_fires_once_and_resolves_on_return(cluster: Cluster) -> None:
    assert cluster.messages() == []
    cluster.node("m2", "critical")
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m1"))
    [message] = cluster.messages()
    assert message.title == "prod: m2 is down: no other host can reach its Consul agent, and 1 more"
    assert "2 of 3 managers are up" in message.text
    cluster.consul.call("PUT", "/v1/catalog/deregister", {"Node": "m2"})  # as Consul does with a server that stays dead
    cluster.clock.run(1.5, lambda: cluster.tick("m1"))
    assert len(cluster.messages()) == 1
    cluster.node("m2", "passing")
    cluster.clock.until(lambda: len(cluster.messages()) == 2, lambda: cluster.tick("m1"))
    assert cluster.messages()[1].state is NotificationState.RESOLVED


def test_failed_backups_fire_and_resolve(cluster: Cluster) -> None:
    for key, value in failing_values(wall_time() - 300).items():
        cluster.put(key, value)
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m1"))
    assert set(cluster.messages()[0].condition_ids) == {"backup:data:nearby", "backup:_consul:nearby", "restore_drill:data"}
    for key, value in backup_values(wall_time()).items():
        cluster.put(key, value)
    cluster.clock.until(lambda: not cluster.state().incidents, lambda: cluster.tick("m1"))
    assert {message.state for message in cluster.messages()} == {NotificationState.FIRING, NotificationState.RESOLVED}


def test_deregistered_host_is_reported_as_down(cluster: Cluster) -> None:
    """This happens to a host that stays off after a cluster-wide power loss. w9 never joined, so it is not reported."""
    for host_evaluator in cluster.evaluators.values():
        host_evaluator._settings["hosts"] = {**HOSTS, "w9": ["worker"]}  # type: ignore[index]
    cluster.consul.call("PUT", "/v1/catalog/deregister", {"Node": "w1"})
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m1"))
    assert [message.title for message in cluster.messages()] == [
        "prod: w1 is down: no other host can reach its Consul agent"
    ]


def test_new_primary_takes_over_evaluation_and_reports_the_failover(cluster: Cluster) -> None:
    """Both managers see the failover, but only one message is sent."""
    assert cluster.state().evaluator == "m1"
    session = primary_session(cluster)
    cluster.consul.call("PUT", f"/v1/session/destroy/{session}")
    cluster.elect("m2", 2)
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m2", "m1"))
    assert [m.title for m in cluster.messages()] == ["prod: m2 took over as primary after m1 failed"]
    assert cluster.state().evaluator == "m2"


def primary_session(cluster: Cluster) -> str:
    return str(cluster.api.get(f"/v1/kv/{keys.PRIMARY_LOCK}")[1][0]["Session"])


def test_planned_handover_does_not_alert(cluster: Cluster) -> None:
    cluster.put(keys.event_key(1, 2), Event(kind=EventKind.RESIGNED, text="m1 gives up"))
    cluster.consul.call("PUT", f"/v1/session/destroy/{primary_session(cluster)}")
    cluster.elect("m2", 2)
    cluster.clock.until(lambda: cluster.state().evaluator == "m2", lambda: cluster.tick("m2"))
    cluster.clock.run(1.5, lambda: cluster.tick("m2"))
    assert cluster.messages() == []


def test_next_manager_reports_a_missing_primary(cluster: Cluster) -> None:
    """m1 is down, including its alert agent."""
    cluster.consul.call("PUT", f"/v1/session/destroy/{primary_session(cluster)}")
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m2"))
    assert cluster.messages()[0].title == "prod: no orchestrator is primary"


def test_service_job_and_firewall_rules_fire_unless_silenced(cluster: Cluster) -> None:
    specs = {name: make_spec(name, replicas=Replicas(min=2, max=2)) for name in ("web", "new")}
    facts = HostFacts(
        at=cluster.clock.now(),
        disks={"/": 91},
        failing_units={"nexus-worker": "cannot write x since then: 403"},
        firewall_inactive=True,
    )
    looping = make_instance_report(state=InstanceState.CRASH_LOOP, note="crashed 5 times")
    failed = ReleaseRecord(state=ReleaseState.FAILED, reason="exit code 3", run_id="r1", revision="r1")
    cluster.put(f"{keys.SILENCES}disk.all", Silence(until=cluster.clock.now() + 60, rule="disk"))
    cluster.put(keys.ALERT_STATE, replace(cluster.state(), once_ready=("web",)))
    cluster.put(keys.DESIRED_SERVICES, DesiredServices(services=specs))
    cluster.put(keys.HOST_FACTS.of("w1"), facts)
    cluster.put(keys.REPORTS.of("w1"), WorkerReport(services={"web": looping}))
    cluster.put(keys.RELEASES.of("web"), failed)
    cluster.put(keys.RELEASES.of("new"), replace(failed, run_id="r2", revision="reverted"))  # no longer desired
    for job, results in (
        ("report", (JobResult.SKIPPED, JobResult.FAILED)),
        ("nightly", (JobResult.MISSED, JobResult.OK)),
        ("recovered", (JobResult.OK, JobResult.FAILED)),
    ):
        history = tuple(
            PastRun(due=1, result=result, exit_code=4, reason="full")
            if result is JobResult.FAILED
            else PastRun(due=1, result=result)
            for result in results
        )
        cluster.put(keys.JOBS.of(job), JobState(history=history))
    cluster.clock.until(lambda: "is down" in " ".join(m.text for m in cluster.messages()), lambda: cluster.tick("m1"))
    text = " ".join(m.text for m in cluster.messages())
    for part in (
        "service web is down: 0 of 2 instances are healthy",
        "web on w1 is in a crash loop: crashed 5 times",
        "exit code 3",
        "nexus-worker on w1 cannot write",
        "the firewall rules on w1 are inactive",
    ):
        assert part in text
    assert "job report failed with exit code 4: full" in text
    assert "job nightly missed a run" in text
    assert "job recovered" not in text
    assert "service new" not in text  # it may still be pulling its image
    assert "disk" not in text
    assert "release command of new" not in text


def test_malformed_host_facts_do_not_block_notifications(cluster: Cluster) -> None:
    """The facts contain out-of-range times, a newline and a lone surrogate."""
    facts = {
        "at": -1e300,
        "certificate_expires_at": -1e300,
        "last_snapshot_at": -1e300,
        "disks": {"/a\nb\ud800": 99},
        "failing_units": {},
    }
    cluster.put(f"{keys.HOST_FACTS}w1", facts)
    cluster.node("m3", "critical")
    cluster.clock.until(lambda: "m3 is down" in " ".join(m.text for m in cluster.messages()), lambda: cluster.tick("m1"))
    with mail_receiver() as (server, mails):
        target = {"server": server, "from": "nexus@example.org", "to": ["a@example.org"], "tls": False}
        for message in cluster.messages():
            job = {"kind": "email", "to": target, "message": to_data(message)}
            assert sender.run(PROGRAM, "send", {"email": job}) == {"email": ""}
    assert any("/a b? on w1 is 99 % full" in mail["Subject"] for mail in mails)


def test_message_is_sent_once_after_other_senders_fail(cluster: Cluster) -> None:
    """m1 claimed the message and died, and m2 cannot start its sender, so m3 or w1 sends it."""
    cluster.put(f"{keys.ALERT_OUTBOX}1", make_notification(at=cluster.clock.now(), current_sender="m1"))
    dispatchers = [
        Dispatcher(cluster.api, cluster.settings("m2"), ["/no/such/program"]),
        *(Dispatcher(cluster.api, cluster.settings(name), PROGRAM) for name in ("m3", "w1")),
    ]

    def tick() -> None:
        for dispatcher in dispatchers:
            dispatcher.update(parse_view(cluster.entries()))
        for dispatcher in dispatchers:  # all act on the same version of the outbox
            dispatcher.tick()

    cluster.clock.until(lambda: cluster.messages()[0].done_at, tick)
    [message] = cluster.messages()
    assert message.sent["webhook"] in ("m3", "w1")
    assert "m1" in message.failed
    cluster.clock.run(2.0, tick)
    assert len(cluster.receiver.json("/hook")) == 1


def test_heartbeat_is_sent_while_there_is_a_primary(cluster: Cluster) -> None:
    cluster.tick("m1")
    dispatcher = Dispatcher(cluster.api, cluster.settings("m1"), PROGRAM)
    dispatcher.update(parse_view(cluster.entries()))
    dispatcher.tick()
    assert [path for path, _, _ in cluster.receiver.requests] == ["/ping"]


def test_recovered_cluster_labels_its_alerts_and_sends_no_heartbeat(cluster: Cluster) -> None:
    cluster.put(keys.OWNERSHIP, Ownership(state=OwnershipState.RECOVERED))
    cluster.api.transact([{"Verb": "delete", "Key": keys.ALERT_HEARTBEAT}])
    cluster.evaluators["m1"] = Evaluator(cluster.api.clone(), cluster.settings("m1"), ["m1"])
    cluster.put(keys.ALERT_STATE, replace(cluster.state(), once_ready=("web",)))
    cluster.put(keys.DESIRED_SERVICES, DesiredServices(services={"web": make_spec()}))
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m1"))
    assert "(recovered)" in str(cluster.messages())
    assert keys.ALERT_HEARTBEAT not in [entry["Key"] for entry in cluster.entries()]


def test_an_unreadable_spec_does_not_resolve_its_alert(cluster: Cluster) -> None:
    cluster.put(keys.ALERT_STATE, replace(cluster.state(), once_ready=("web",)))
    cluster.put(keys.DESIRED_SERVICES, DesiredServices(services={"web": make_spec()}))
    cluster.clock.until(cluster.messages, lambda: cluster.tick("m1"))
    cluster.put(keys.DESIRED_SERVICES, {"services": {"web": {**to_data(make_spec()), "check": {"kind": "newer"}}}})
    cluster.tick("m1")
    assert (cluster.state().incidents["service_short:web"].cleared_at, cluster.state().once_ready) == (None, ("web",))
