"""Test building journalctl queries and merging their output from several hosts."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.journal import JournalLine, JournalQuery, parse_time_option, read_journals
from nexus_agents.protocol.naming import service_units


def fake_remote(name: str, *lines: str, code: int = 0, err: str = "") -> Any:
    """Return a host whose journalctl prints these lines."""
    result = CommandResult(code, "".join(f"{line}\n" for line in lines).encode(), err)
    return SimpleNamespace(
        cluster=SimpleNamespace(deploy_key=None), host=SimpleNamespace(name=name), run=lambda *_, **__: result
    )


@pytest.mark.parametrize(
    ("text", "argument"),
    [("", ""), ("10m", "-600s"), ("1h30m", "-5400s"), ("2d", "-172800s"), ("2026-01-31T09:30:00+01:00", "@1769848200")],
)
def test_time_option_is_converted_to_a_zone_independent_form(text: str, argument: str) -> None:
    assert parse_time_option(text) == argument


@pytest.mark.parametrize("text", ["soon", "10", "-1h", "1h; id", "9999-99-99"])
def test_invalid_time_option_is_rejected(text: str) -> None:
    with pytest.raises(InputError, match="must be a duration, such as 10m or 2h, or a time"):
        parse_time_option(text)


def test_grep_pattern_is_passed_as_one_argument() -> None:
    argv = JournalQuery(service_units("web"), 5, grep="--vacuum-size=1 $x").request().options
    assert "--grep=--vacuum-size=1 $x" in argv
    assert {"--unit=nexus-svc-web.service", "--unit=nexus-release-web.service"} <= set(argv)


def entry(second: int, message: str) -> str:
    return json.dumps({"__REALTIME_TIMESTAMP": str(second * 1_000_000), "MESSAGE": message})


def test_lines_of_all_hosts_are_sorted_by_time() -> None:
    hosts: Any = [fake_remote("w1", entry(1, "a"), entry(3, "c"), entry(4, "d")), fake_remote("w2", entry(2, "b"))]
    journals = read_journals(hosts, JournalQuery(["web"], 3))
    assert ([line.message for line in journals.lines], journals.errors) == (["b", "c", "d"], [])
    assert len(read_journals(hosts, JournalQuery(["web"], None)).lines) == 4
    assert read_journals(hosts, JournalQuery(["web"], 0)).lines == []


def test_line_limit_with_since_selects_the_newest_lines() -> None:
    """With --since, journalctl counts from the oldest line, unless it reads backwards."""

    def run(argv: list[str], _stdin: object, **_: object) -> CommandResult:
        entries = [entry(1, "a"), entry(2, "b"), entry(2, "c")]
        return CommandResult(0, "\n".join([*entries[:: -1 if "--reverse" in argv else 1][:2], ""]).encode(), "")

    hosts: Any = [SimpleNamespace(cluster=SimpleNamespace(deploy_key=None), host=SimpleNamespace(name="w1"), run=run)]
    assert [line.message for line in read_journals(hosts, JournalQuery(["web"], 2, since="-60s")).lines] == ["b", "c"]


def test_binary_message_is_decoded() -> None:
    fields = {"__REALTIME_TIMESTAMP": "1769848200000001", "_SYSTEMD_UNIT": "nexus-svc-web.service", "MESSAGE": [104, 255]}
    hosts: Any = [fake_remote("w1", json.dumps(fields))]
    [line] = read_journals(hosts, JournalQuery(["web"], None)).lines
    assert line == JournalLine("w1", 1769848200.000001, "nexus-svc-web", "h\N{REPLACEMENT CHARACTER}")


def test_impossible_time_is_an_error_of_that_host() -> None:
    hosts: Any = [fake_remote("w1", entry(10**15, "a")), fake_remote("w2", entry(1, "b"))]
    journals = read_journals(hosts, JournalQuery(["web"], None))
    assert ([line.host for line in journals.lines], [error.host for error in journals.errors]) == (["w2"], ["w1"])


def test_invalid_pattern_is_an_error_but_no_match_is_not() -> None:
    hosts: Any = [fake_remote("w1", code=1), fake_remote("w2", code=1, err='Bad pattern "(": missing closing parenthesis\n')]
    journals = read_journals(hosts, JournalQuery(["web"], 5, grep="("))
    [error] = journals.errors
    assert (journals.lines, error.message) == ([], 'w2: journalctl: Bad pattern "(": missing closing parenthesis')
    assert "regular expression" in error.hint
