"""Tests for requesting a reboot and waiting until the host reports a new boot ID."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import HostError, HostKeyError
from fabfile.config.model.cluster import Host
from fabfile.operations.hosts.maintenance import reboot
from fabfile.session.ssh.execute import CommandResult


class FakeRemote:
    """A fake host that gives each response in turn: a boot ID, an exit code or a connection error."""

    host, stderr = Host("w1", "192.0.2.1", ("worker",)), "Operation inhibited by an upgrade"

    def __init__(self, *responses: str | HostError, lost: bool = False) -> None:
        self.responses, self.resets, self.is_disconnected = list(responses), 0, lost

    def reset(self) -> None:
        self.resets += 1

    def run_script(self, *_: object, **__: object) -> CommandResult:
        response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if isinstance(response, HostError):
            raise response
        return CommandResult(0, f"{response}\n".encode(), "")

    def run(self, *_: object, **__: object) -> CommandResult:
        [response] = self.responses
        if isinstance(response, HostError):
            raise response
        return CommandResult(int(response), b"", self.stderr)


UNREACHABLE = HostError("w1", "192.0.2.1:22 is closed")


@pytest.fixture(autouse=True)
def _fake_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(reboot, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))


def wait(remote: Any) -> list[str]:
    """Wait for the boot and return the hosts for which power-on was requested."""
    powered_on: list[str] = []
    reboot.wait_for_boot(remote, "a:1", lambda _: None, powered_on.append)
    return powered_on


def test_wait_ignores_old_boot_id() -> None:
    """sshd may still answer after the reboot request. Each poll uses a new connection and checks the power state."""
    remote = FakeRemote("a:1", "a:1", UNREACHABLE, UNREACHABLE, "b:1")
    assert wait(remote) == ["w1", "w1"]
    assert remote.resets == 5


@pytest.mark.parametrize(
    ("response", "message"), [("a:1", "it has not shut down yet"), (UNREACHABLE, "192.0.2.1:22 is closed")]
)
def test_host_that_does_not_return_times_out(response: str | HostError, message: str) -> None:
    with pytest.raises(HostError, match=f"reboot timed out after .* minutes: {message}"):
        wait(FakeRemote(response))


def test_polling_during_long_boot_stays_below_ufw_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """ufw's rules are active before sshd is, and each rejected attempt counts toward the limit."""
    attempts = [0.0]
    clock = SimpleNamespace(monotonic=lambda: attempts[-1], sleep=lambda seconds: attempts.append(attempts[-1] + seconds))
    for name, value in (("time", clock), ("_POLL_INTERVAL", 1.0), ("BOOT_TIMEOUT", 900.0)):
        monkeypatch.setattr(reboot, name, value)
    wait(FakeRemote(*[UNREACHABLE] * 40, "b:1"))
    assert len([at for at in attempts if at >= attempts[-1] - 30]) < 6


def test_changed_host_key_aborts_wait() -> None:
    """A different machine is responding at that address."""
    with pytest.raises(HostKeyError):
        wait(FakeRemote(UNREACHABLE, HostKeyError("w1", "its key has CHANGED")))


def test_disconnect_during_reboot_request_is_not_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A refusal by systemd is an error, unless a shutdown is already in progress."""
    lost: Any = FakeRemote(HostError("w1", "the connection was lost"), lost=True)
    reboot.request_reboot(lost)
    ended: Any = FakeRemote("-1")
    reboot.request_reboot(ended)
    refused: Any = FakeRemote("1")
    with pytest.raises(HostError, match="w1: Operation inhibited"):
        reboot.request_reboot(refused)
    refused.stderr = "Call to Reboot failed: There's already a shutdown or sleep operation in progress"
    reboot.request_reboot(refused)
