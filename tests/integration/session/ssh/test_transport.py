"""Test the SSH transport: the order of channel messages, and the shutdown of its threads."""

from __future__ import annotations

import logging
import socket
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from fabfile.session.ssh import transport
from fabfile.session.ssh.transport import OrderedTransport
from tests.support.hosts.loopback_sshd import make_remote, sshd
from tests.support.polling import wait_for

DATA, EOF = 94, 96
DEAD_CHANNEL_LOG = "Ignoring message for dead channel"


@pytest.mark.parametrize(("delayed_type", "stdin"), [(EOF, []), (DATA, [b"x" * 1000])])
def test_no_message_is_sent_after_channel_close(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, delayed_type: int, stdin: list[bytes]
) -> None:
    """sshd drops the whole connection if a delayed stdin message arrives after CLOSE."""
    send = OrderedTransport._send_user_message  # type: ignore[attr-defined]

    def delayed_send(self: Any, message: Any) -> None:
        if message.asbytes()[0] == delayed_type:
            time.sleep(0.15)
        send(self, message)

    monkeypatch.setattr(OrderedTransport, "_send_user_message", delayed_send)
    caplog.set_level(logging.DEBUG, "paramiko")
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        for _ in range(3):
            assert remote.run(["true"], stdin).code == 0
        assert remote.run(["cat"], [b"whole"]).stdout == b"whole"
        remote.close()
    assert [r.getMessage() for r in caplog.records if DEAD_CHANNEL_LOG in r.getMessage()] == []


def test_stdin_writer_stops_when_the_command_exits(tmp_path: Path) -> None:
    written = []

    def endless() -> Any:
        while True:
            written.append(1)
            yield b"x" * (1 << 17)

    with sshd() as server:
        remote = make_remote(server, tmp_path)
        assert remote.run(["true"], endless()).code == 0
        before = len(written)
        time.sleep(0.3)
        assert len(written) == before
        remote.close()


def test_idle_connection_polls_about_once_a_second(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With 1,000 hosts, frequent polling uses significant CPU."""
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        assert remote.run(["true"]).code == 0
        packetizer = remote.transport.packetizer  # type: ignore[attr-defined]
        polls: list[float] = []
        monkeypatch.setattr(packetizer, "_check_keepalive", lambda: polls.append(time.monotonic()))
        wait_for(lambda: len(polls) >= 2)
        remote.close()
    assert polls[1] - polls[0] > 0.9


def test_close_stops_both_transport_threads_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client must not wait for its next poll."""
    monkeypatch.setattr(transport, "_IDLE_POLL_INTERVAL", 120.0)
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        assert remote.run(["true"]).code == 0
        client, peer = remote.transport, server.transports[-1]
        time.sleep(0.3)  # both threads are waiting by now
        threading.Thread(target=remote.close, daemon=True).start()
        client.join(30)
        peer.join(30)
        assert not client.is_alive()
        assert not peer.is_alive()


def test_small_messages_are_sent_without_delay() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sock:
        OrderedTransport(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
