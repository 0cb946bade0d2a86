"""Test that following journals neither loses nor repeats lines when hosts disconnect."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import HostError, LoginDeniedError
from fabfile.session.ssh import journal
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.follow import HostReconnected
from fabfile.session.ssh.journal import JournalLine, JournalQuery, JournalResult, follow_journals_in_order

CONNECTION_LOST = CommandResult(-1, b"", "", connection_lost=True)
BAD_PATTERN = CommandResult(1, b"", 'Bad pattern "(": missing closing parenthesis\n')


@pytest.fixture(autouse=True)
def _no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "RETRY_INTERVAL", 0.0)
    monkeypatch.setattr("fabfile.session.ssh.follow.RETRY_INTERVAL", 0.0)


class FakeJournalHost:
    """A host with a journal of `lines` entries. Each item of `runs` gives a journalctl run's line count and result."""

    cluster = SimpleNamespace(deploy_key=None)

    def __init__(self, name: str, lines: int, runs: list[tuple[int, CommandResult | HostError]]) -> None:
        self.host, self.lines, self.runs = SimpleNamespace(name=name), lines, runs
        self.positions: list[str] = []

    def open(self) -> None:
        if isinstance(self.runs[0][1], HostError):
            raise self.runs.pop(0)[1]  # type: ignore[misc]

    def run(self, argv: list[str], _stdin: object, on_line: Callable[[str], None], **_: object) -> CommandResult:
        position = next(arg for arg in argv if arg.startswith(("--after-cursor=", "--since=")))
        self.positions.append(position)
        first = int(position.partition("=")[2]) + 1 if position.startswith("--after") else 0
        count, result = self.runs.pop(0)
        for number in range(first, min(first + count, self.lines)):
            at = str(1_700_000_000_000_000 + number)
            on_line(json.dumps({"__REALTIME_TIMESTAMP": at, "__CURSOR": str(number), "MESSAGE": str(number)}))
        assert isinstance(result, CommandResult)
        return result


def follow(*journals: Any, cursors: dict[str, str] | None = None, errors: tuple[HostError, ...] = ()) -> list[Any]:
    initial = JournalResult([], list(errors), {}, cursors or {})
    return list(follow_journals_in_order(journals, JournalQuery(["web"], 5), initial, time.monotonic()))


def test_follow_resumes_after_the_cursor_on_reconnect() -> None:
    timed_out = CommandResult(124, b"", "")  # journalctl is restarted periodically to pick up new units
    host = FakeJournalHost(
        "w1", 9, [(2, timed_out), (2, CONNECTION_LOST), (0, HostError("w1", "unreachable")), (9, BAD_PATTERN)]
    )
    events = follow(host, cursors={"w1": "2"})
    assert [n.message for n in events if isinstance(n, JournalLine)] == ["3", "4", "5", "6", "7", "8"]
    lost, reconnected, bad_pattern = (n for n in events if not isinstance(n, JournalLine))
    assert lost.message == "w1: the connection was lost; following resumes when the host is back"
    assert reconnected == HostReconnected("w1")
    assert "missing closing parenthesis" in bad_pattern.message


def test_initially_unreachable_host_joins_when_it_is_back() -> None:
    """Its error has already been reported and is not repeated."""
    error = HostError("w1", "unreachable")
    events = follow(FakeJournalHost("w1", 1, [(0, error), (0, error), (1, BAD_PATTERN)]), errors=(error,))
    assert (events[0], len(events)) == (HostReconnected("w1"), 3)


def test_host_without_the_unit_is_queried_again() -> None:
    no_unit = CommandResult(1, b"", "Failed to add filter for units: No data available\n")
    host = FakeJournalHost("w1", 1, [(0, no_unit), (1, BAD_PATTERN)])
    assert len(follow(host)) == 2
    assert all(position.startswith("--since=-") for position in host.positions)


def test_following_ends_when_the_deploy_key_is_removed():
    denied = LoginDeniedError("w1", "denied access")
    host = FakeJournalHost("w1", 0, [(0, CONNECTION_LOST), (0, denied)])
    host.cluster = SimpleNamespace(deploy_key="ci")
    assert follow(host)[-1] is denied
