"""Test that a dump counts only if its instance ran throughout."""

from __future__ import annotations

import os

import pytest

from nexus_agents.backups import dump
from nexus_agents.worker import systemd
from nexus_agents.worker.lifecycle import Unit

RUNNING = Unit("r1", "active", pid=7)


@pytest.mark.parametrize(
    ("before", "after", "code"),
    [
        (RUNNING, RUNNING, 0),
        (RUNNING, Unit("r1", "deactivating", pid=7), 1),
        (RUNNING, Unit("r1", "active", pid=8), 1),
        (Unit("r1", "inactive"), RUNNING, 1),
    ],
)
def test_exit_code_of_the_command_is_not_enough(
    before: Unit, after: Unit, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    states = iter((before, after))
    monkeypatch.setattr(systemd, "list_units", lambda _: ({"db": next(states)}, {}))
    monkeypatch.setattr(dump, "instance_environment", lambda *_: {"PATH": os.defpath})
    monkeypatch.setattr(dump, "make_enter_hook", lambda _: None)
    monkeypatch.setattr(dump, "make_masker", lambda _: str)
    assert dump.main(["db", "command", "echo", "rows"]) == code
