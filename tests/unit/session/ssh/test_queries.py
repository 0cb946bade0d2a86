"""Test looking up a systemd unit on several hosts by its short or full name."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.queries import find_unit


def fake_remote(name: str, *units: str) -> Any:
    """Return a host on which these units are active."""

    def run(argv: list[str], **_: object) -> CommandResult:
        if argv[1] != "show":
            return CommandResult(0, "".join(f"{unit} loaded active running\n" for unit in units).encode(), "")
        unit = argv[-1] if argv[-1].endswith(".service") else f"{argv[-1]}.service"
        load, active, sub = ("loaded", "active", "running") if unit in units else ("not-found", "inactive", "dead")
        return CommandResult(0, f"Id={unit}\nLoadState={load}\nActiveState={active}\nSubState={sub}\n".encode(), "")

    return SimpleNamespace(host=SimpleNamespace(name=name), run=run)


W1, W2 = fake_remote("w1", "consul.service", "nexus-worker.service"), fake_remote("w2", "consul.service", "caddy.service")


@pytest.mark.parametrize(
    ("requested", "unit", "hosts"),
    [
        ("consul", "consul.service", {"w1", "w2"}),
        ("caddy.service", "caddy.service", {"w2"}),
    ],
)
def test_find_unit_returns_full_name_and_hosts(requested: str, unit: str, hosts: set[str]) -> None:
    name, states = find_unit([W1, W2], requested)
    assert (name, states.keys()) == (unit, hosts)
    assert all(state.running for state in states.values())


@pytest.mark.parametrize(
    ("requested", "message"),
    [
        ("cadddy", "--unit cadddy: not found on any of the 2 hosts; did you mean caddy?"),
        ("zzz", "--unit zzz: not found on any of the 2 hosts"),
        ("nexus-*", '--unit "nexus-*": must not be a pattern'),
        ("-H x", '--unit "-H x": not found on any of the 2 hosts'),
    ],
)
def test_unknown_unit_is_rejected_with_a_suggestion(requested: str, message: str) -> None:
    with pytest.raises(InputError) as caught:
        find_unit([W1, W2], requested)
    assert caught.value.message == message
