"""Test the time and size limits on remote commands and Consul responses."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.session.ssh import consul_http, transport
from fabfile.session.ssh.execute import INTERACTIVE_LIMITS, CommandLimits
from fabfile.session.ssh.remote import Remote
from tests.support.consul.api_socket import api_socket
from tests.support.hosts.inprocess_sshd import PathEcho
from tests.support.hosts.loopback_sshd import Sshd, make_remote
from tests.support.polling import wait_for

ROOT = Path(__file__).resolve().parents[4]


@pytest.mark.parametrize(
    ("script", "limit", "pattern"),
    [
        ("yes", CommandLimits(30, 60, 1 << 20), "printed more than 1 MiB and was aborted"),
        ("while :; do echo a; sleep 0.05; done", CommandLimits(30, 0.5), "timed out after 0 s and was aborted"),
        ("{hang}", CommandLimits(0.5, 60), "timed out$"),
        ("exec >&-; {hang}", CommandLimits(0.5, 60), "timed out$"),
    ],
)
def test_command_is_aborted_at_size_total_and_idle_limits(
    remote: Remote, hang: str, script: str, limit: CommandLimits, pattern: str
) -> None:
    """The connection remains usable afterwards."""
    with pytest.raises(HostError, match=pattern):
        remote.run(["sh", "-c", script.format(hang=hang)], limit=limit)
    assert remote.run(["echo", "a"]).stdout == b"a\n"


def test_huge_stderr_does_not_block_the_command(remote: Remote) -> None:
    """It is read concurrently with stdout, and only its tail is retained."""
    result = remote.run(["sh", "-c", "head -c 8000000 /dev/zero | tr '\\0' x >&2; echo out; echo end >&2"], timeout=60)
    assert (result.code, result.stdout) == (0, b"out\n")
    assert result.stderr.endswith("xend\n")
    assert len(result.stderr) < 1_000_000


def test_streamed_output_is_not_retained(remote: Remote) -> None:
    """It has no size limit, and an unterminated line is split to bound memory use."""
    lines: list[str] = []
    result = remote.run(
        ["sh", "-c", "seq 300000; head -c 2000000 /dev/zero"], on_line=lines.append, limit=INTERACTIVE_LIMITS
    )
    assert (result.code, result.stdout, lines[299_999]) == (0, b"", "300000")
    assert len(lines) > 300_000


def test_unanswered_exec_request_times_out(remote: Remote, server: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    """The channel is open, and paramiko alone would wait forever."""
    remote.run(["true"])
    monkeypatch.setattr(transport, "_REQUEST_TIMEOUT", 0.5)
    monkeypatch.setattr("paramiko.Transport._send_user_message", _drop_channel_replies)
    with pytest.raises(HostError, match=r"timed out$"):
        remote.run(["sleep", "20"])
    monkeypatch.undo()
    wait_for(lambda: server.commands)


_send = __import__("paramiko").Transport._send_user_message


def _drop_channel_replies(self: object, message: object) -> None:
    """Drop the server's replies to channel requests (RFC 4254, 5.4)."""
    if message.asbytes()[0] not in (99, 100):  # type: ignore[attr-defined]
        _send(self, message)


@pytest.mark.parametrize("endless", ["slow", "fast"])
def test_endless_consul_response_is_aborted(remote: Remote, monkeypatch: pytest.MonkeyPatch, endless: str) -> None:
    """A slow response reaches the time limit, and a fast one the size limit."""
    stop = threading.Event()

    class Endless(PathEcho):
        def do_GET(self) -> None:  # noqa: N802  http.server requires this name
            self.send_response(200)
            self.end_headers()
            try:
                while not stop.wait(0.05 if endless == "slow" else 0):
                    self.wfile.write(b"x" * (1 if endless == "slow" else 1 << 16))
            except OSError:
                self.close_connection = True

    monkeypatch.setattr(consul_http, "RESPONSE_TIMEOUT", 1.0 if endless == "slow" else 60.0)
    monkeypatch.setattr(consul_http, "MAX_RESPONSE_BYTES", 1 << 20)
    with api_socket(Endless):
        with pytest.raises(consul_http.http.client.HTTPException, match=r"the response (timed out|exceeds)"):
            remote.http.request("GET", "/v1/x", None, {})
        stop.set()
        remote.reset()


def test_ctrl_c_exits_while_hosts_hang(server: Sshd, tmp_path: Path, hang: str) -> None:
    """One host hangs in a command, and the other while connecting."""
    base = make_remote(server, tmp_path)
    program = f"""
import socket
from pathlib import Path
from fabfile.session.ssh import connect
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh.fleet import Fleet, for_each_host
connect.CONNECT_TIMEOUT = 600
unresponsive = socket.create_server(("127.0.0.1", 0))
key, directory = Path({str(base.host.key)!r}), Path({str(tmp_path)!r})
hosts = (
    Host("m1", "127.0.0.1", ("manager",), port={server.port}, user="root", key=key),
    Host("m2", "127.0.0.1", ("manager",), port=unresponsive.getsockname()[1], key=key),
)
ssh = SshDefaults(directory / "known_hosts", None, use_config=False)
cluster = Cluster("c", hosts, directory / "hosts.yml", directory, "c", ssh=ssh)
with Fleet(cluster) as fleet:
    print("started", flush=True)
    for_each_host(fleet, lambda remote: remote.run(["sh", "-c", {hang!r}]))
"""
    argv = [sys.executable, "-c", program]
    with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"started\n"
            wait_for(lambda: server.commands)
            process.send_signal(signal.SIGINT)
            assert process.wait(30) == -signal.SIGINT
        finally:
            process.kill()


def test_slow_consumer_applies_backpressure(remote: Remote) -> None:
    """The remote command blocks while the consumer is busy."""
    received, script = bytearray(), "head -c 30000000 /dev/zero; \"$0\" -c 'import time; print(time.time_ns())' >&2"
    started = time.time_ns()

    def consume(chunk: bytes) -> None:
        if not received:
            time.sleep(1)
        received.extend(chunk)

    result = remote.run(["sh", "-c", script, sys.executable], on_chunk=consume, limit=INTERACTIVE_LIMITS)
    assert (result.code, result.stdout, len(received)) == (0, b"", 30_000_000)
    assert int(result.stderr) - started > 1e9
