"""Tests of the alert agent on a real Consul with ACLs: token permissions, no-leader alerts and host facts."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fabfile.session.consul_client import acl_policies
from nexus_agents.alerts import agent, host_facts, incidents, no_leader, outbox
from nexus_agents.common.consul import Consul, ConsulError, Status
from nexus_agents.protocol import keys
from tests.sim.consul_model.backends import RealConsul
from tests.support.alert_receivers import ReceivedRequests, http_receiver
from tests.support.consul.real_api import real_consul
from tests.support.kv_views import read_json
from tests.support.local_servers import TIMEOUT, wait

from .conftest import Clock
from .test_channels import PROGRAM
from .test_evaluator import HOSTS, RULES

ROOT_TOKEN = "aaaaaaaa-0000-0000-0000-000000000001"
TOKENS = {name: f"bbbbbbbb-0000-0000-0000-00000000000{n}" for n, name in enumerate(("m1", "w1"))}


restarts_consul = pytest.mark.parametrize("server", [{"durable": True}], indirect=True, ids=["durable"])


@pytest.fixture
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RealConsul]:
    settings = {"enabled": True, "default_policy": "deny", "tokens": {"master": ROOT_TOKEN, "default": ROOT_TOKEN}}
    with real_consul(tmp_path, acl=settings, **getattr(request, "param", {})) as consul:
        for host, token in TOKENS.items():
            policy = {"Name": host, "Rules": json.dumps(acl_policies.token_rules(f"alerts/{host}", ["m1"]))}
            wait(lambda policy=policy: consul.call("PUT", "/v1/acl/policy", policy)[0] == 200)
            token_request = {"SecretID": token, "Policies": [{"Name": host}]}
            assert consul.call("PUT", "/v1/acl/token", token_request)[0] == 200
        yield consul


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Iterator[ReceivedRequests]:
    for module, name, value in (
        (agent, "POLL_INTERVAL", 0.3),
        (agent, "START_GRACE", 0.0),
        (agent, "RETRY_DELAY", 1.0),
        (agent, "FACTS_INTERVAL", 0.5),
        (no_leader, "ISOLATED_DELAY", 0.5),
        (no_leader, "BACKUP_SENDER_DELAY", 0.5),
        (incidents, "GROUP_WAIT", 0.5),
        (incidents, "RESOLVE_DELAY", 0.5),
        (incidents, "MIN_INTERVAL", 0.1),
    ):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(agent, "on_stop_signal", lambda _: None)  # signal handlers can only be set in the main thread
    monkeypatch.setattr(host_facts, "show_units", lambda _: "")
    with http_receiver() as requests:
        yield requests


def make_agent(
    host: str, server: RealConsul, receiver: ReceivedRequests, directory: Path, **channels: Any
) -> agent.AlertAgent:
    settings: dict[str, Any] = {
        "host": host,
        "cluster": "prod",
        "hosts": {name: HOSTS[name] for name in TOKENS},
        "order": list(TOKENS),
        "rules": RULES,
        "repeat": 14400.0,
        "channels": {"webhook": {"url": receiver.address}, **channels},
        "heartbeat": None,
        "balancers": {},
        "units": [],
        "snapshots": False,
        "certificate": "",
        "state": str(directory),
    }
    return agent.AlertAgent(Consul(TOKENS[host], f"127.0.0.1:{server.port}", TIMEOUT), settings, PROGRAM)


def root_client(server: RealConsul) -> Consul:
    return Consul(None, f"127.0.0.1:{server.port}", TIMEOUT)


def test_tokens_grant_only_the_required_permissions(server: RealConsul, receiver: ReceivedRequests, tmp_path: Path) -> None:
    """Both agents publish host facts and the manager evaluates alerts. Neither token can write other keys."""
    (tmp_path / "w1").mkdir()
    agents = [make_agent("m1", server, receiver, tmp_path), make_agent("w1", server, receiver, tmp_path / "w1")]
    root = root_client(server)
    root.put(f"/v1/kv/{keys.PRIMARY_LOCK}?acquire={root.put('/v1/session/create', {})['ID']}", {"host": "m1", "epoch": 1})
    threads = [threading.Thread(target=alerter.run, daemon=True) for alerter in agents]
    for thread in threads:
        thread.start()
    try:
        wait(lambda: (read_json(root, keys.ALERT_STATE)[1] or {}).get("evaluator") == "m1")
        wait(lambda: all(read_json(root, keys.HOST_FACTS + host)[1] for host in TOKENS))
    finally:
        for alerter, thread in zip(agents, threads, strict=True):
            alerter._stopped.set()
            thread.join(TIMEOUT)
    assert read_json(root, f"{keys.HOST_FACTS}w1")[1]["disks"]["/"] <= 100
    worker, manager = (Consul(TOKENS[host], f"127.0.0.1:{server.port}", TIMEOUT) for host in ("w1", "m1"))
    for consul, key in (
        (worker, keys.ALERT_STATE),
        (worker, f"{keys.HOST_FACTS}w10"),
        (worker, keys.PRIMARY_LOCK),
        (manager, f"{keys.SILENCES}all"),
        (manager, keys.DESIRED_SERVICES),
    ):
        with pytest.raises(ConsulError, match="403"):
            consul.put(f"/v1/kv/{key}", 1)
    for alerter in agents:
        assert alerter._consul.connection_status.status().text == "reads and writes Consul"


def test_rejected_token_is_reported_in_the_same_tick(
    server: RealConsul, receiver: ReceivedRequests, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[Status] = []
    monkeypatch.setattr("nexus_agents.common.consul.FAILURE_REPORT_DELAY", 0)
    monkeypatch.setattr(agent, "ping_watchdog", reported.append)
    monkeypatch.setitem(TOKENS, "w1", "cccccccc-0000-0000-0000-000000000000")
    make_agent("w1", server, receiver, tmp_path).tick()
    assert "ACL not found" in reported[-1].text


@restarts_consul
def test_lost_cluster_contact_fires_once_and_resolves(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path
) -> None:
    """The agent restarts during the outage, which must not repeat the alert."""
    alerter = make_agent("m1", server, receiver, tmp_path)
    clock.until(lambda: alerter._local_state.joined, alerter.tick)
    server.stop()
    clock.until(lambda: receiver.requests, alerter.tick)
    clock.advance(1.0)
    restarted = make_agent("m1", server, receiver, tmp_path)
    clock.run(3.0, restarted.tick)
    assert [m["title"] for m in receiver.json()] == [
        "prod: m1 has lost contact with the cluster: its Consul agent is unreachable"
    ]
    server.restart()
    clock.until(lambda: len(receiver.requests) == 2, restarted.tick)
    assert receiver.json()[1]["state"] == "resolved"


def test_returning_manager_waits_for_an_election_before_it_alerts(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It sees the other hosts a moment before there is a leader. One of them has already reported the outage."""
    monkeypatch.setattr(no_leader, "ISOLATED_DELAY", 1000.0)
    alerter, members = make_agent("m1", server, receiver, tmp_path), dict[str, bool]()
    clock.until(lambda: alerter._local_state.joined, alerter.tick)
    monkeypatch.setattr(alerter, "_members", lambda: members)
    server.stop()
    clock.run(2 * RULES["no_primary"], alerter.tick)
    members |= {"m1": True, "w1": True}
    clock.run(RULES["no_primary"] / 2, alerter.tick)
    assert not receiver.requests
    clock.until(lambda: receiver.requests, alerter.tick)
    assert "the managers have no quorum" in receiver.json()[0]["title"]


@restarts_consul
def test_no_leader_alert_retries_only_the_failed_channel(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox, "RETRY_ROUND_DELAY", 0.5)
    monkeypatch.setattr(outbox, "SENDER_TIMEOUT", 0.5)
    with http_receiver() as slack:
        slack.status = 503
        alerter = make_agent("m1", server, receiver, tmp_path, slack={"url": slack.address})
        clock.until(lambda: alerter._local_state.joined, alerter.tick)
        server.stop()
        clock.until(lambda: len(slack.requests) >= 2, alerter.tick)
        server.restart()
        # The "resolved" message goes into the outbox, where other hosts can retry it.
        clock.until(lambda: [key for key in alerter._dispatcher._values if "/m1-" in key], alerter.tick)
        alerter._dispatcher.tick()
    assert [m["state"] for m in receiver.json()] == ["firing", "resolved"]


@pytest.mark.parametrize(
    ("key", "value"), [(keys.PAUSES.of(keys.ALL_HOSTS), {}), (f"{keys.SILENCES}all.all", {"rule": "", "host": ""})]
)
def test_no_leader_alert_waits_for_a_pause_or_silence_to_expire(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path, key: str, value: dict[str, str]
) -> None:
    """Uses a worker's agent, whose token must also be able to read pauses and silences."""
    assert server.call("PUT", f"/v1/kv/{key}", {**value, "until": clock.now() + 8})[0] == 200
    alerter = make_agent("w1", server, receiver, tmp_path)
    clock.until(lambda: alerter._local_state.joined and key in alerter._muting_state.values, alerter.tick)
    server.stop()
    clock.run(7.0, alerter.tick)
    assert receiver.requests == []
    clock.until(lambda: receiver.requests, alerter.tick)


@pytest.mark.parametrize(
    ("dead", "in_maintenance", "has_grace"),
    [
        ("m1 m2 m3", "", False),
        ("m1 m2", "m1", False),
        ("m1 m2", "m1 m2", True),
        ("m1", "m1", False),  # the others could elect a leader
        ("", "m1", False),
    ],
)
def test_grace_applies_only_if_maintenance_explains_the_lost_quorum(dead: str, in_maintenance: str, has_grace: bool) -> None:
    alive = {name: name not in dead.split() for name in ("m1", "m2", "m3", "w1")}
    assert bool(no_leader.maintenance_grace(["m1", "m2", "m3"], alive, in_maintenance.split())) == has_grace
    assert no_leader.maintenance_grace(["m1"], {"m1": False, "w1": True}, {"m1"})  # the reboot of the only manager


def test_no_alert_before_the_agent_has_joined_a_cluster(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path
) -> None:
    server.stop()
    clock.run(10.0, make_agent("m1", server, receiver, tmp_path).tick)
    assert receiver.requests == []


@pytest.mark.linux
def test_disk_usage_of_the_local_root_filesystem() -> None:
    """The percentage is computed like that of `df`."""
    with open("/proc/self/mountinfo") as mounts:
        mount_points = host_facts.parse_mount_points(mounts)
    assert mount_points[0] == "/"
    stats = os.statvfs("/")
    used = stats.f_blocks - stats.f_bfree
    assert host_facts.disk_usage(["/", "/no/such/place", "/"])["/"] >= 100 * used // (used + stats.f_bavail)


def test_mount_point_with_spaces_and_non_ascii_characters_is_parsed() -> None:
    line = "36 25 8:17 / /srv/Daten\\040für\\040uns rw,relatime shared:1 - ext4 /dev/sdb1 rw"
    assert host_facts.parse_mount_points([line]) == ["/", "/srv/Daten für uns"]


def test_mount_point_with_invalid_utf8_is_monitored(tmp_path: Path) -> None:
    directory = os.fsencode(tmp_path) + b"/D\xe4ten\xc2\xa0"
    os.mkdir(directory)
    (tmp_path / "mounts").write_bytes(b"36 25 8:17 / %s rw,relatime shared:1 - ext4 /dev/sdb1 rw\n" % directory)
    settings = {"units": [], "snapshots": False, "certificate": ""}
    facts = host_facts.collect_facts(settings, str(tmp_path / "mounts"))
    assert "/" in facts.disks
    with open(tmp_path / "mounts", encoding="utf-8", errors=host_facts.PATH_ERROR_HANDLER) as file:
        assert os.path.isdir(host_facts.parse_mount_points(file)[1])


def test_parse_unit_problems_reports_unhealthy_units() -> None:
    output = (
        "ActiveState=active\nSubState=running\nStatusText=reads Consul\nStatusErrno=0\nId=nexus-worker.service\n\n"
        "Id=caddy.service\nActiveState=failed\nSubState=failed\nStatusText=\n\n"
        "Id=consul.service\nActiveState=activating\nSubState=auto-restart\nStatusText=\n\n"
        "Id=nexus-orchestrator.service\nActiveState=active\nSubState=running\nStatusText=cannot write txn since 12:00: 403\n"
        "StatusErrno=13\n"
    )
    assert host_facts.parse_unit_problems(output) == {
        "caddy": "is failed",
        "consul": "keeps restarting",
        "nexus-orchestrator": "cannot write txn since 12:00: 403",
    }
    assert host_facts.parse_unit_problems("Id=a.service\nActiveState=active\n") == {}


def test_systemd_timeout_retains_the_failing_units(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a busy host would resolve the alerts for its units."""
    outputs = iter(["Id=nexus-worker.service\nActiveState=failed\n"])
    monkeypatch.setattr(host_facts, "show_units", lambda _: next(outputs, ""))
    monkeypatch.setattr(agent, "FACTS_REFRESH_INTERVAL", 0.0)
    alerter, root = make_agent("w1", server, receiver, tmp_path), root_client(server)
    clock.until(lambda: read_json(root, f"{keys.HOST_FACTS}w1")[1], alerter.tick)
    first = read_json(root, f"{keys.HOST_FACTS}w1")[1]
    clock.until(lambda: read_json(root, f"{keys.HOST_FACTS}w1")[1]["at"] > first["at"] + 1, alerter.tick)
    assert (
        read_json(root, f"{keys.HOST_FACTS}w1")[1]["failing_units"]
        == first["failing_units"]
        == {"nexus-worker": "is failed"}
    )


def test_unresponsive_systemd_is_reported(
    server: RealConsul, receiver: ReceivedRequests, clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without D-Bus, systemd responds only to root, so a failed unit would go unnoticed."""
    monkeypatch.setattr(host_facts, "show_units", lambda _: "")
    monkeypatch.setattr(agent, "SYSTEMD_UNRESPONSIVE_AFTER", 0.2)
    alerter, root = make_agent("w1", server, receiver, tmp_path), root_client(server)
    clock.until(lambda: "is dbus running?" in str(read_json(root, f"{keys.HOST_FACTS}w1")[1]), alerter.tick)
