"""Test reconnecting after a lost SSH connection, and which operations are retried."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from fabfile.common.errors import ApplyError, HostError
from fabfile.deploy.rollout import apply
from fabfile.session.ssh import consul_http
from tests.support.consul.api_socket import api_socket
from tests.support.hosts.inprocess_sshd import PathEcho
from tests.support.hosts.loopback_sshd import Sshd, make_remote, sshd
from tests.support.polling import wait_for


def test_next_command_reconnects(tmp_path: Path) -> None:
    """This works whether or not the loss has already been detected."""
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        for detected in (True, False):
            assert remote.run(["echo", "a"]).stdout == b"a\n"
            server.drop()
            if detected:
                wait_for(lambda: remote.is_disconnected)
            assert remote.run(["echo", "b"]).stdout == b"b\n"
        assert server.logins == 3
        assert remote.reconnect_count == 2
        remote.reset()
        remote.run(["true"])
        assert remote.reconnect_count == 2, "a deliberate reset does not count as a lost connection"
        remote.close()


def drop_at(server: Sshd, number: int) -> None:
    server.before_command = lambda current: server.drop() if current == number else None


def test_repeatable_command_is_retried_with_its_stdin(tmp_path: Path) -> None:
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        drop_at(server, 1)
        assert remote.run(["cat"], [b"all"], repeat=True).stdout == b"all"
        assert len(server.commands) == 2
        remote.close()


def test_non_repeatable_command_is_not_retried(tmp_path: Path) -> None:
    """The result reports the lost connection, and the next command succeeds."""
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        drop_at(server, 1)
        lost = remote.run(["echo", "a"])
        assert (lost.code, lost.connection_lost) == (-1, True)
        assert len(server.commands) == 1
        assert remote.run(["echo", "a"]).code == 0
        remote.close()


def test_reconnect_failure_is_cached_briefly(tmp_path: Path) -> None:
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        remote.run(["true"])
    wait_for(lambda: remote.is_disconnected)
    with pytest.raises(HostError) as first:
        remote.run(["true"])
    with pytest.raises(HostError) as second:
        remote.run(["true"])
    assert second.value is first.value
    remote.close()


def test_closed_remote_does_not_reconnect(tmp_path: Path) -> None:
    """A thread that outlives its command must not open a new connection."""
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        remote.run(["true"])
        remote.close()
        with pytest.raises(HostError, match="was closed"):
            remote.run(["true"])
        assert server.logins == 1


def test_consul_get_is_retried_but_put_is_not(tmp_path: Path) -> None:
    dropped = []

    class DropsOnce(PathEcho):
        def do_GET(self) -> None:  # noqa: N802  http.server requires this name
            if not dropped:
                dropped.append(server.drop())
            super().do_GET()

        do_PUT = do_GET  # noqa: N815

    with api_socket(DropsOnce), sshd() as server:
        remote = make_remote(server, tmp_path)
        assert remote.http.request("GET", "/v1/x", None, {}).status == 200
        dropped.clear()
        with pytest.raises((OSError, consul_http.http.client.HTTPException)):
            remote.http.request("PUT", "/v1/x", "1", {})
        remote.close()


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ("current new", "the host finished it and has the new generation"),
        ("current old", "nothing was changed"),
        ("current old\npending new", "the host did not finish it"),
        ("running yes", "the host is still applying it"),
    ],
)
def test_connection_lost_during_apply_reports_the_hosts_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: str, expected: str
) -> None:
    """The host is queried for its state, and the change is not retried."""
    monkeypatch.setattr(apply, "stream_payload", lambda *_: [b"part"])
    # Keep the script out of the real /var/lib/nexus.
    monkeypatch.setattr(apply, "_RECEIVE_SCRIPT", apply._RECEIVE_SCRIPT.replace("/var/lib/nexus", str(tmp_path)))
    monkeypatch.setattr(apply, "load_shell_script", lambda _: f"cat <<'end'\n{status}\nend\n")
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        drop_at(server, 1)
        with pytest.raises(ApplyError, match=f"the connection was lost during the change; {expected}"):
            apply.apply_plan(remote, SimpleNamespace(desired=SimpleNamespace(id="new")), "ann", lambda _: None)  # type: ignore[arg-type]
        assert len(server.commands) == 2
        remote.close()
