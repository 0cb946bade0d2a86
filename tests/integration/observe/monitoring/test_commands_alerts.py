"""The alerts.list, alerts.test and alerts.silence commands, with real Consul, dispatcher and receiver."""

from __future__ import annotations

import json
import threading
import time
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.cluster import Cluster
from fabfile.observe.monitoring import alerts
from nexus_agents.alerts.dispatcher import Dispatcher
from nexus_agents.common.consul import Consul, ConsulError, parse_view
from nexus_agents.protocol import keys
from tests.integration.agents.alerts.test_channels import PROGRAM
from tests.sim.consul_model.backends import RealConsul
from tests.support.alert_receivers import ReceivedRequests, http_receiver
from tests.support.cli_types import RunCli
from tests.support.consul.real_api import Api, real_consul
from tests.support.sessions import StubSession

OUTBOX_PATH = f"/v1/kv/{keys.ALERT_OUTBOX}?recurse"
HOSTS = "cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}, w1: {ssh: 192.0.2.2, roles: [worker]}}\n"


class FakeSession(StubSession):
    """A session whose managers use the real Consul, without SSH."""

    def __init__(self, cluster: Cluster, api: Api) -> None:
        super().__init__(cluster, {})
        self.api = api

    def probe(self, _: object) -> tuple[dict[str, object], list[object]]:
        return {}, []

    def select(self, hosts: Any) -> list[Any]:
        clock = types.SimpleNamespace(stdout=f"{time.time():.0f}\n".encode())
        return [
            types.SimpleNamespace(host=h, token="", is_disconnected=False, http=self.api, run=lambda *_, **__: clock)
            for h in hosts
        ]


@pytest.fixture
def receiver() -> Iterator[ReceivedRequests]:
    with http_receiver() as server:
        yield server


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield server


@pytest.fixture
def consul_port(consul: RealConsul, tmp_path: Path, receiver: ReceivedRequests, monkeypatch: pytest.MonkeyPatch) -> int:
    """Reset Consul, write a hosts.yml with a webhook to the receiver, and return Consul's port."""
    consul.call("DELETE", f"/v1/kv/{keys.ROOT}?recurse")

    @contextmanager
    def connect(cluster: Cluster, **_: bool) -> Iterator[Any]:
        yield FakeSession(cluster=cluster, api=Api(consul))

    (tmp_path / "hosts.yml").write_text(f"{HOSTS}alerts: {{webhook: {{url: '{receiver.address}'}}}}\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    monkeypatch.setenv("NEXUS_STATE", str(tmp_path / "state"))
    monkeypatch.setattr("fabfile.observe.monitoring.commands.Session", connect)
    return consul.port


def start_dispatcher(consul_port: int, receiver: ReceivedRequests, host: str = "m1") -> Callable[[], None]:
    """Start an alert agent's dispatcher and return a function that stops it."""
    consul, stopped = Consul(None, f"127.0.0.1:{consul_port}", 60), threading.Event()
    settings = {"host": host, "order": ["m1", "w1"], "channels": {"webhook": {"url": receiver.address}}}
    dispatcher = Dispatcher(consul, settings, PROGRAM)
    dispatcher.start()

    def run() -> None:
        while not stopped.wait(0.2):
            with suppress(ConsulError):
                dispatcher.update(parse_view(consul.get(OUTBOX_PATH)[1]))

    thread = threading.Thread(target=run, daemon=True)
    thread.start()

    def stop() -> None:
        stopped.set()
        thread.join()

    return stop


def test_alerts_test_reports_sender_or_delivery_failure(
    consul_port: int, receiver: ReceivedRequests, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both test notifications are created in the same second and must not collide."""
    now = time.time()
    monkeypatch.setattr(alerts, "fetch_manager_time", lambda _: now)
    stop = start_dispatcher(consul_port, receiver)
    assert run_cli("alerts.test")[:2] == (0, "webhook: sent by m1\n")
    assert receiver.json()[0]["state"] == "test"
    receiver.status = 404
    code, out, err = run_cli("alerts.test", "--host", "m1")
    assert (code, out.splitlines()[-1]) == (1, "webhook: not sent")  # earlier lines are the dispatcher's log
    assert "m1 failed to send: webhook: 404 Not Found: the words" in err
    stop()
    listed = json.loads(run_cli("alerts.list", "--json")[1])
    assert sorted(m["pending_channels"] for m in listed["sent"]) == [
        [],
        ["webhook"],
    ]  # same timestamp, so the order is undefined


def test_unclaimed_test_notification_is_removed(consul_port: int, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alerts, "_PICKUP_TIMEOUT", 1.0)
    code, _, err = run_cli("alerts.test")
    assert (code, "no alert agent picked up the notification" in err) == (1, True)
    assert not Consul(None, f"127.0.0.1:{consul_port}", 60).get(OUTBOX_PATH)[1]


def test_silences_can_be_listed_and_ended(consul_port: int, run_cli: RunCli) -> None:
    assert consul_port
    assert run_cli("alerts.silence", "--rule", "disk", "--for", "2h", "--reason", "a new disk", "--yes")[0] == 0
    assert run_cli("alerts.silence", "--host", "w1", "--yes")[0] == 0
    code, _, err = run_cli("alerts.list")
    assert (code, "disk: silenced until" in err, "a new disk" in err, "all alerts on w1" in err) == (0, True, True, True)
    assert run_cli("alerts.silence", "--end", "--rule", "disk")[0] == 0
    assert [s["host"] for s in json.loads(run_cli("alerts.list", "--json")[1])["silences"]] == ["w1"]


def test_ending_unknown_silence_lists_active_ones(consul_port: int, run_cli: RunCli) -> None:
    """Otherwise the operator would assume that alerts are being sent again."""
    assert consul_port
    assert run_cli("alerts.silence", "--rule", "disk", "--yes")[0] == 0
    code, _, err = run_cli("alerts.silence", "--end")
    assert (code, "no matching silence" in err, "disk: silenced until" in err) == (0, True, True)
    assert "silence ended" not in err


def test_list_warns_if_alert_state_is_stale(consul_port: int, run_cli: RunCli) -> None:
    """If all alert agents are dead, their last state may wrongly show no open alerts."""
    consul, state = (
        Consul(None, f"127.0.0.1:{consul_port}", 60),
        {"evaluator": "m1", "updated_at": time.time() - 7200, "incidents": {}},
    )
    consul.put(f"/v1/kv/{keys.ALERT_STATE}", state)
    _, _, err = run_cli("alerts.list")
    assert ("no open alerts" in err, "alerts were last evaluated at" in err) == (False, True)
    consul.put(f"/v1/kv/{keys.ALERT_STATE}", {**state, "updated_at": time.time()})
    _, _, err = run_cli("alerts.list")
    assert ("no open alerts" in err, "last evaluated" in err) == (True, False)


def test_list_shows_drained_and_paused_hosts(consul_port: int, run_cli: RunCli) -> None:
    """Their alerts are suppressed, and a drain never expires, so it is easily forgotten."""
    consul = Consul(None, f"127.0.0.1:{consul_port}", 60)
    consul.put(f"/v1/kv/{keys.DRAINS.of('w1')}", {"reason": "a new disk", "requested_by": "ann", "since": 1e9})
    consul.put(
        f"/v1/kv/{keys.HOST_REQUEST_STATUS}",
        {"requests": {"all/paused": {"text": "placement is paused until 14:00: a move (bob)"}}},
    )
    _, _, err = run_cli("alerts.list")
    for expected in ("w1 is drained since 2001", "a new disk (ann)", "a move (bob)", "alerts are suppressed"):
        assert expected in " ".join(err.split())
    assert json.loads(run_cli("alerts.list", "--json")[1])["suppressed"].keys() == {"w1", "all"}


def test_invalid_arguments_and_missing_config_are_rejected(consul_port: int, run_cli: RunCli) -> None:
    assert consul_port
    for args, message in (
        (("silence", "--rule", "dsk"), "did you mean disk?"),
        (("silence", "--for", "9d"), "inv alerts.silence --for 30m"),
        (("silence", "--host", "w9", "--yes"), "w9 is not in hosts.yml"),
        (("silence",), "--yes"),
        (("test", "--host", "w9"), "w9 is not in hosts.yml"),
    ):
        code, _, err = run_cli(f"alerts.{args[0]}", *args[1:])
        assert (code, message in err) == (1, True), err
    Path("hosts.yml").write_text(HOSTS)
    code, _, err = run_cli("alerts.list")
    assert (code, "hosts.yml has no alerts" in err) == (1, True)
