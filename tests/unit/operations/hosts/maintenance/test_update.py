"""Tests for the package upgrade, which runs in a systemd unit and survives a lost connection."""

from __future__ import annotations

from typing import Any

import pytest

from fabfile.common.errors import ApplyError, HostError
from fabfile.config.model.cluster import Host
from fabfile.operations.hosts.maintenance import update
from fabfile.session.ssh.execute import CommandResult


class FakeRemote:
    """A fake host whose upgrade unit goes through these systemd states, one per poll."""

    host = Host("w1", "192.0.2.1", ("worker",))

    def __init__(self, *states: str) -> None:
        self.states, self.commands = list(states), list[str]()

    def run(self, argv: list[str], stdin: Any = (), **_: object) -> CommandResult:
        if argv[:2] == ["systemctl", "show"]:
            active, sub = self.states.pop(0).split()
            if active == "unavailable":
                return CommandResult(1, b"", "Failed to connect to bus: Connection refused")
            output = f"Id=nexus-update.service\nLoadState=loaded\nActiveState={active}\nSubState={sub}\n"
            return CommandResult(0, output.encode(), "")
        if argv[0] == "journalctl":
            return CommandResult(0, b"E: no space left", "")
        self.commands.append("start" if b"systemd-run" in b"".join(stdin) else " ".join(argv))
        return CommandResult(0, b"", "")


@pytest.fixture(autouse=True)
def _no_poll_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(update, "_POLL_INTERVAL", 0.0)


def upgrade(remote: Any) -> list[str]:
    update.upgrade_packages(remote, lambda _: None)
    return list(remote.commands)


def test_upgrade_is_started_and_awaited() -> None:
    """The finished unit is stopped so that the next upgrade can reuse its name."""
    remote = FakeRemote("inactive dead", "active running", "active running", "active exited")
    assert upgrade(remote) == ["start", "systemctl stop nexus-update.service"]


def test_running_upgrade_is_not_started_again() -> None:
    """The previous command was killed or lost its connection."""
    assert upgrade(FakeRemote("active running", "active exited")) == ["systemctl stop nexus-update.service"]


def test_wait_tolerates_systemd_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd restarts when it is upgraded itself. It is an error if it does not return."""
    assert (
        upgrade(FakeRemote("inactive dead", "active running", "unavailable -", "unavailable -", "active exited"))[0]
        == "start"
    )
    monkeypatch.setattr(update, "_SYSTEMD_TIMEOUT", 0.0)
    with pytest.raises(HostError, match="Failed to connect to bus"):
        upgrade(FakeRemote("unavailable -", "unavailable -"))


def test_failed_upgrade_includes_log() -> None:
    with pytest.raises(ApplyError, match="w1: the package upgrade failed") as failed:
        upgrade(FakeRemote("failed failed", "active running", "failed failed"))
    assert failed.value.log == "E: no space left"
