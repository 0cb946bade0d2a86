"""Tests of the notification channels, sent from the sender subprocess to real servers."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.resources import RESOURCES_DIR
from nexus_agents.alerts import channels, outbox, sender
from nexus_agents.alerts.certificates import CertificateMonitor
from nexus_agents.alerts.dispatcher import deliver
from nexus_agents.common.consul import Consul
from nexus_agents.protocol.codec import to_data
from tests.support.alert_receivers import ReceivedRequests, http_receiver, mail_receiver
from tests.support.messages import make_notification
from tests.support.polling import wait_for

SCRIPT = """
import sys

sys.path.insert(0, sys.argv[1])
from nexus_agents.__main__ import main

sys.exit(main(sys.argv[2:]))
"""
PROGRAM = [sys.executable, "-c", SCRIPT, str(RESOURCES_DIR / "remote_agents")]
NOTIFICATION = make_notification(
    id="a1", title='prod: w1 is "dead" & gone', text="w1 is dead.\nNext: inv status ü", urgent=True, at=1_800_000_000.0
)
MESSAGE = to_data(NOTIFICATION)  # as the subprocess receives it


@pytest.fixture
def receiver() -> Iterator[ReceivedRequests]:
    with http_receiver() as requests:
        yield requests


def send(kind: str, target: dict[str, Any]) -> str:
    return sender.run(PROGRAM, "send", {kind: {"kind": kind, "to": target, "message": MESSAGE}})[kind]


def test_each_channel_uses_its_own_request_format(receiver: ReceivedRequests) -> None:
    jobs = {
        "webhook": {"url": f"{receiver.address}/hook", "headers": {"X-Key": "k"}},
        "slack": {"url": f"{receiver.address}/slack"},
        "ntfy": {"url": f"{receiver.address}/topic", "token": "tk_secret"},
        "telegram": {"url": receiver.address, "token": "12:AB", "chat": "-5"},
    }
    results = sender.run(PROGRAM, "send", {k: {"kind": k, "to": target, "message": MESSAGE} for k, target in jobs.items()})
    assert results == dict.fromkeys(jobs, "")
    requests = {path: (headers, body) for path, headers, body in receiver.requests}
    assert set(requests) == {"/hook", "/slack", "/", "/bot12:AB/sendMessage"}
    assert requests["/hook"][0]["X-Key"] == "k"
    assert receiver.json("/hook")[0]["title"] == MESSAGE["title"]
    assert receiver.json("/slack") == [{"text": '*prod: w1 is "dead" &amp; gone*\nw1 is dead.\nNext: inv status ü'}]
    assert requests["/"][0]["Authorization"] == "Bearer tk_secret"
    assert [m["topic"] for m in receiver.json() if "topic" in m] == ["topic"]
    assert receiver.json("/bot")[0]["chat_id"] == "-5"


def test_long_message_is_truncated_to_the_channel_limit(receiver: ReceivedRequests) -> None:
    """The limits are in bytes or UTF-16 units, so non-Latin text reaches them sooner."""
    message = {**MESSAGE, "text": "я\U0001f4a5" * 1750}
    targets = {
        "ntfy": {"url": f"{receiver.address}/topic"},
        "telegram": {"url": receiver.address, "token": "12:AB", "chat": "-5"},
    }
    jobs = {kind: {"kind": kind, "to": target, "message": message} for kind, target in targets.items()}
    assert sender.run(PROGRAM, "send", jobs) == {"ntfy": "", "telegram": ""}
    bodies = {path: body for path, _, body in receiver.requests}
    assert len(bodies["/"].encode()) < 8192
    assert len(json.loads(bodies["/"])["message"].encode()) <= 4096  # ntfy rejects or attaches longer messages
    assert len(json.loads(bodies["/bot12:AB/sendMessage"])["text"].encode("utf-16-le")) <= 2 * 4096


def test_json_template_escapes_substituted_values(receiver: ReceivedRequests) -> None:
    assert send("webhook", {"url": receiver.address, "body": '{"summary": "{title}", "more": {"text": "{text}"}}'}) == ""
    assert receiver.json() == [{"summary": MESSAGE["title"], "more": {"text": MESSAGE["text"]}}]


def test_text_template_is_substituted_without_escaping(receiver: ReceivedRequests) -> None:
    assert send("webhook", {"url": receiver.address, "body": "{state}: {title}"}) == ""
    assert receiver.requests[0][2] == f"firing: {MESSAGE['title']}"


@pytest.mark.parametrize("status", [302, 404, 500])
def test_non_2xx_response_is_reported_as_an_error(receiver: ReceivedRequests, status: int) -> None:
    """Following a redirect would drop the request body."""
    receiver.status = status
    assert sender.parse_error(send("slack", {"url": f"{receiver.address}/T0/secret"})).startswith(f"{status} ")
    assert len(receiver.requests) == 1


def test_error_does_not_reveal_the_url() -> None:
    for url in ("http://127.0.0.1:1/T0/s3cr3t-path", "http://s3cr3t host/x", "http://s3cr3t.invalid/x", "http://[s3cr3t/x"):
        error = sender.parse_error(send("slack", {"url": url}))
        assert error
        assert "s3cr3t" not in error


def test_secrets_are_redacted_from_an_error_response(receiver: ReceivedRequests) -> None:
    """Many servers echo a rejected request, as in `Cannot POST /hook/…`."""
    receiver.status, receiver.response_body = 404, "Cannot POST {path} of {Authorization} with {body}"
    target = {
        "url": f"{receiver.address}/hook/s3cr3t-path",
        "headers": {"Authorization": "Bearer s3cr3t-token"},
        "body": '{"key": "s3cr3t-key", "text": "{state}"}',
    }
    settings = {"channels": {"webhook": target}, "secrets": ["Bearer s3cr3t-token", "s3cr3t-key"]}
    message = outbox.new_message(NOTIFICATION, ["webhook"], "m1", 0)
    error = deliver(PROGRAM, settings, message)["webhook"]
    assert error == '404 Not Found: Cannot POST /hook/… of … with {"key": "…", "text": "firing"}'


def test_email_is_delivered_and_refused_recipients_are_reported() -> None:
    with mail_receiver() as (server, mails):
        target = {"server": server, "from": "nexus@example.org", "to": ["a@example.org", "b@example.org"], "tls": False}
        assert send("email", target) == ""
        assert (
            send("email", {**target, "to": ["a@example.org", "unknown@example.org"]})
            == "recipients refused: unknown@example.org"
        )
        assert (
            sender.parse_error(send("email", {**target, "to": ["unknown@example.org"]}))
            == "unknown@example.org: 550 no such mailbox"
        )
        assert "STARTTLS" in sender.parse_error(send("email", {**target, "tls": True}))
    assert [mail["Subject"] for mail in mails] == [MESSAGE["title"]] * 2
    assert mails[0]["To"] == "a@example.org, b@example.org"
    assert mails[0].get_content().splitlines() == str(MESSAGE["text"]).splitlines()
    assert mails[0]["Message-ID"] == mails[1]["Message-ID"]


def test_email_from_a_host_without_a_domain_passes_a_strict_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    with mail_receiver() as (server, mails):
        monkeypatch.setattr("socket.gethostname", lambda: "localhost")
        target = {"server": server, "from": "nexus@example.org", "to": ["a@example.org"], "tls": False}
        assert channels.send({"kind": "email", "to": target, "message": MESSAGE}) == ""
    assert len(mails) == 1


def test_unacknowledged_email_is_not_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many servers scan for viruses before they acknowledge. Retries would deliver a copy every five minutes for a day."""
    getreply = channels._Smtp.getreply

    def expire_after_delivery(client: channels._Smtp) -> tuple[int, bytes]:
        if client.sock and client.last_sent.endswith(b"\r\n.\r\n"):
            assert 0 < (client.sock.gettimeout() or 0) <= channels.SMTP_DEADLINE
            wait_for(lambda: mails)
            client.sock.settimeout(0.01)
        return getreply(client)

    monkeypatch.setattr(channels, "TIMEOUT", 120.0)
    monkeypatch.setattr(channels, "SMTP_DEADLINE", 60.0)
    monkeypatch.setattr(channels._Smtp, "getreply", expire_after_delivery)
    with mail_receiver(hangs=True) as (server, mails):
        target = {"server": server, "from": "nexus@example.org", "to": ["a@example.org"], "tls": False}
        assert "not acknowledged" in channels.send({"kind": "email", "to": target, "message": MESSAGE})
        assert len(mails) == 1


def test_hanging_receiver_times_out_without_blocking_other_channels(
    monkeypatch: pytest.MonkeyPatch, receiver: ReceivedRequests, tmp_path: Path
) -> None:
    communicate = subprocess.Popen.communicate

    def expire_after_first_result(process: subprocess.Popen[bytes], task: bytes, timeout: float) -> tuple[bytes, bytes]:
        """Time out once the sender has printed a result, however long it took to start."""
        assert timeout == sender.TIMEOUT
        assert process.stdin
        with process.stdin as stdin:  # communicate() does not resume writing after a timeout
            stdin.write(task)
        process.stdin = None
        while True:
            try:
                return communicate(process, timeout=0.05)
            except subprocess.TimeoutExpired as expired:
                if expired.stdout:
                    raise

    monkeypatch.setattr(subprocess.Popen, "communicate", expire_after_first_result)
    before = threading.active_count()
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        urls = {"slack": f"http://127.0.0.1:{hanging.getsockname()[1]}", "webhook": receiver.address}
        jobs = {kind: {"kind": kind, "to": {"url": url}, "message": MESSAGE} for kind, url in urls.items()}
        results = sender.run(PROGRAM, "send", jobs)
    assert results["webhook"] == ""
    assert sender.parse_error(results["slack"]) == sender.TIMEOUT_MESSAGE
    assert threading.active_count() < before + 5


def test_unreachable_balancer_retains_its_last_known_certificates() -> None:
    """Otherwise an expiry alert would be resolved as if the certificate had been renewed."""
    monitor = CertificateMonitor(Consul(None), {"balancers": {"lb1": "127.0.0.1"}}, PROGRAM)
    monitor.certificates = {"lb1 a.example": (1, 2), "lb1 gone.example": (1, 2)}
    monitor.check({"lb1 a.example": {"address": "127.0.0.1", "port": 1, "domain": "a.example"}})
    assert monitor.certificates == {"lb1 a.example": (1, 2)}


def test_heartbeat_url_is_requested(receiver: ReceivedRequests) -> None:
    assert sender.run(PROGRAM, "call", {"heartbeat": {"to": {"url": f"{receiver.address}/ping"}}}) == {"heartbeat": ""}
    assert [path for path, _, _ in receiver.requests] == ["/ping"]


def test_sender_start_failure_is_reported() -> None:
    results = sender.run(["/no/such/program"], "call", {"heartbeat": {"to": {"url": "http://127.0.0.1:1"}}})
    assert "cannot start" in sender.parse_error(results["heartbeat"])
