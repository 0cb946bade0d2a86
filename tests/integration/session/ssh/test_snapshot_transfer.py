"""Snapshots pass through a file on the manager, so Consul does not see the speed of the operator's uplink."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from http.server import BaseHTTPRequestHandler
from typing import Any, ClassVar

import pytest
from paramiko import Channel

from fabfile.common.errors import HostError
from fabfile.session.consul_client import snapshots
from fabfile.session.ssh.remote import Remote
from nexus_agents.protocol import calls
from tests.support.consul.api_socket import api_socket, host_root

ARCHIVE = os.urandom(9 << 20)  # too large to stay in memory


class ImpatientConsul(BaseHTTPRequestHandler):
    """Like Consul with `read_timeout` and `write_timeout`, it drops a connection that stalls."""

    timeout = 1
    restored: ClassVar[list[bytes]] = []

    def do_PUT(self) -> None:
        self.restored.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(ARCHIVE)

    def log_message(self, *_: object) -> None:
        pass


def use_uplink(remote: Remote, monkeypatch: pytest.MonkeyPatch, *, is_interrupted: bool = False) -> None:
    """Stall the upload in the middle of its last part, and the download at its start, or end the upload there."""
    run, stalls = remote.run, [1.5]

    def upload(parts: Iterable[bytes]) -> Iterator[bytes]:
        *first, last = parts
        yield from (*first, last[: len(last) // 2])
        if last and not is_interrupted:
            time.sleep(1.5)
            yield last[len(last) // 2 :]

    def run_slowly(argv: list[str], stdin: Iterable[bytes], **options: Any) -> Any:
        options["on_chunk"] = lambda _: time.sleep(stalls.pop() if stalls else 0)
        return run(argv, upload(stdin), **options)

    monkeypatch.setattr(remote, "run", run_slowly)
    ImpatientConsul.restored.clear()


def test_stalled_upload_is_restored(remote: Remote, monkeypatch: pytest.MonkeyPatch) -> None:
    use_uplink(remote, monkeypatch)
    with api_socket(ImpatientConsul):
        snapshots.restore_snapshot(remote, ARCHIVE)
    assert ImpatientConsul.restored == [ARCHIVE]


@pytest.mark.slow
def test_slow_upload_is_not_idle(remote: Remote, monkeypatch: pytest.MonkeyPatch) -> None:
    send = Channel.sendall

    def send_slowly(channel: Channel, data: bytes) -> None:
        time.sleep(len(data) / 2e6)
        send(channel, data)

    monkeypatch.setattr(Channel, "sendall", send_slowly)
    monkeypatch.setattr(calls.RESTORE_SNAPSHOT, "timeout", 2)
    with api_socket(ImpatientConsul):
        snapshots.restore_snapshot(remote, ARCHIVE)


def test_stalled_download_is_complete(remote: Remote, monkeypatch: pytest.MonkeyPatch) -> None:
    use_uplink(remote, monkeypatch)
    with api_socket(ImpatientConsul):
        assert snapshots.transfer_through_file(remote, "GET", b"").body == ARCHIVE


def test_interrupted_upload_does_not_reach_consul(remote: Remote, monkeypatch: pytest.MonkeyPatch) -> None:
    use_uplink(remote, monkeypatch, is_interrupted=True)
    with api_socket(ImpatientConsul), pytest.raises(HostError, match="incomplete"):
        snapshots.restore_snapshot(remote, ARCHIVE)
    assert not ImpatientConsul.restored


def test_missing_socket_is_reported(remote: Remote) -> None:
    with host_root(), pytest.raises(HostError, match="unreachable"):
        snapshots.take_snapshot([remote])
