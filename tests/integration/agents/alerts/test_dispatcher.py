"""Tests of the dispatcher's send order and takeover, with a real Consul and real receivers."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.alerts import dispatcher, outbox
from nexus_agents.alerts.dispatcher import HEARTBEAT, Dispatcher
from nexus_agents.common.consul import Consul, parse_view
from nexus_agents.protocol.alerts import Notification, NotificationState
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.keys import ALERT_OUTBOX
from tests.support.alert_receivers import ReceivedRequests, http_receiver
from tests.support.consul.real_api import real_consul
from tests.support.kv_views import read_json, stored_json
from tests.support.local_servers import TIMEOUT, wait
from tests.support.messages import make_notification

from .conftest import Clock
from .test_channels import PROGRAM


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield Consul(None, f"127.0.0.1:{server.port}", TIMEOUT)


@pytest.fixture
def receiver(consul: Consul) -> Iterator[ReceivedRequests]:
    for entry in outbox_entries(consul):
        consul.transact([{"Verb": "delete", "Key": entry["Key"]}])
    with http_receiver() as requests:
        yield requests


@pytest.fixture
def hanging_url() -> Iterator[str]:
    """Yield a URL that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.getsockname()[1]}"


def outbox_entries(consul: Consul) -> list[dict[str, Any]]:
    return consul.get(f"/v1/kv/{ALERT_OUTBOX}?recurse")[1] or []


def read_message(consul: Consul, name: str) -> Notification:
    return from_data(Notification, read_json(consul, ALERT_OUTBOX + name)[1])


def enqueue(consul: Consul, name: str, at: float, channels: list[str], **overrides: Any) -> None:
    notification = outbox.new_message(make_notification(id=name, title=name, urgent=True), channels, "m1", at)
    consul.put(f"/v1/kv/{ALERT_OUTBOX}{name}", to_data(replace(notification, **overrides)))


def make_sender(consul: Consul, channels: Mapping[str, Any], host: str = "m1", **overrides: Any) -> Callable[[], None]:
    """Return a function that reads the outbox and sends at most one message."""
    settings = {"host": host, "order": ["m1", "m2"], "channels": channels, **overrides}
    instance = Dispatcher(consul, settings, PROGRAM)

    def tick() -> None:
        instance.update(parse_view(outbox_entries(consul)))
        instance.tick()

    return tick


def test_thread_sends_after_an_update(consul: Consul, receiver: ReceivedRequests) -> None:
    enqueue(consul, "1", time.time(), ["webhook"])
    instance = Dispatcher(
        consul, {"host": "m1", "order": ["m1"], "channels": {"webhook": {"url": receiver.address}}}, PROGRAM
    )
    instance.start()
    instance.update(parse_view(outbox_entries(consul)))
    wait(lambda: read_message(consul, "1").done_at)
    assert [body["id"] for body in receiver.json()] == ["1"]


def test_hanging_receiver_does_not_delay_new_messages(
    consul: Consul, receiver: ReceivedRequests, hanging_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each retry lasts until the timeout, so old messages would delay new alerts and the heartbeat."""
    monkeypatch.setattr(outbox, "RETRY_ROUND_DELAY", 0.0)
    at = time.time()
    for number in range(8):
        failed = {host: {"slack": "no answer"} for host in ("m1", "m2")}
        enqueue(consul, f"{number}-old", at - 900 + number, ["slack"], failed=failed, sent={"webhook": "m1"})
    enqueue(consul, "9-new", at, ["webhook"])
    enqueue(consul, HEARTBEAT, at, [HEARTBEAT])
    channels = {"slack": {"url": hanging_url}, "webhook": {"url": f"{receiver.address}/hook"}}
    tick = make_sender(consul, channels, heartbeat=f"{receiver.address}/ping")
    tick()
    tick()
    assert sorted(path for path, _, _ in receiver.requests) == ["/hook", "/ping"]


def test_heartbeat_is_sent_only_from_its_key_by_a_host_with_the_url(consul: Consul, receiver: ReceivedRequests) -> None:
    enqueue(consul, "forged", time.time(), [HEARTBEAT])
    make_sender(consul, {}, heartbeat=f"{receiver.address}/ping")()
    enqueue(consul, HEARTBEAT, time.time(), [HEARTBEAT])
    before = outbox_entries(consul)
    make_sender(consul, {}, heartbeat=None)()
    assert (receiver.requests, outbox_entries(consul)) == ([], before)


def test_sender_timeout_restarts_after_a_leader_outage(
    consul: Consul, receiver: ReceivedRequests, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a leader the sender cannot record the delivery, so an immediate takeover would send a duplicate."""
    monkeypatch.setattr(outbox, "SENDER_TIMEOUT", 3.0)
    monkeypatch.setattr(dispatcher, "MAX_OUTBOX_AGE", 2.0)
    enqueue(consul, "1", time.time(), ["webhook"], current_sender="m1")
    tick = make_sender(consul, {"webhook": {"url": receiver.address}}, "m2")
    tick()
    clock.advance(4.0)  # without a leader, the outbox cannot be read
    clock.run(2.5, tick)
    assert receiver.requests == []
    clock.until(lambda: receiver.requests, tick)  # m1 records nothing even with a leader, so m2 takes over


def test_message_for_a_removed_channel_goes_to_the_new_channel(
    consul: Consul, receiver: ReceivedRequests, clock: Clock
) -> None:
    """An operator who replaces a broken channel must receive the undelivered alerts."""
    enqueue(consul, "1", time.time(), ["slack"])
    enqueue(consul, "2", time.time(), ["slack"], sent={"ntfy": "m1"})
    tick = make_sender(consul, {"webhook": {"url": receiver.address}})
    clock.until(lambda: all(from_data(Notification, stored_json(entry)).done_at for entry in outbox_entries(consul)), tick)
    assert [body["id"] for body in receiver.json()] == ["1"]  # message 2 was already delivered through ntfy
    assert read_message(consul, "1").sent == {"webhook": "m1"}


def test_resolved_follows_its_alert_on_each_channel(
    consul: Consul, receiver: ReceivedRequests, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The webhook was down when the alert fired. Slack received the alert, so its resolution is not delayed."""
    monkeypatch.setattr(outbox, "SENDER_TIMEOUT", 0.0)
    at, failed = time.time(), {"m1": {"webhook": "503"}}
    enqueue(consul, "alert", at - 90, ["webhook"], condition_ids=("quorum",), failed=failed, sent={"slack": "m1"})
    enqueue(
        consul, "over", at, ["slack", "webhook"], condition_ids=("quorum",), state=NotificationState.RESOLVED, urgent=False
    )
    channels = {name: {"url": f"{receiver.address}/{name}"} for name in ("slack", "webhook")}
    clock.until(lambda: read_message(consul, "over").sent, make_sender(consul, channels))
    assert [path for path, _, _ in receiver.requests] == ["/slack"]
    clock.until(lambda: read_message(consul, "over").done_at, make_sender(consul, channels, "m2"))
    assert [body["id"] for body in receiver.json("/webhook")] == ["alert", "over"]


def test_restarted_agent_retries_the_backlog_once_without_waiting(
    consul: Consul, receiver: ReceivedRequests, clock: Clock
) -> None:
    failed = {"m1": {"webhook": "401"}}
    for number in range(3):
        enqueue(consul, str(number), clock.now() - 9 + number, ["webhook"], failed=failed, condition_ids=("quorum",))
    still_broken = make_sender(consul, {"webhook": {"url": "http://127.0.0.1:1"}}, order=["m1"])
    still_broken()
    after_attempt = outbox_entries(consul)
    still_broken()
    assert outbox_entries(consul) == after_attempt
    corrected = make_sender(consul, {"webhook": {"url": receiver.address}}, order=["m1"])
    for _ in range(4):
        corrected()
    assert [body["id"] for body in receiver.json()] == ["0", "1", "2"]
