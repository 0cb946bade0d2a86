"""Test that the alert agents of one release can start the sender process of another."""

from __future__ import annotations

import io

import pytest

from nexus_agents.__main__ import main
from nexus_agents.alerts import sender


def test_subcommand_is_the_one_of_release_0_2_0(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO('{"kind": "send", "jobs": {}}'))
    assert (sender.SUBCOMMAND, main(["alert-sender"])) == ("alert-sender", 0)
