"""Test building journalctl queries and merging their output from several hosts."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.ssh.execute import CommandResult
from fabfile.ssh.journal import JournalLine, JournalQuery, parse_time_option, read_journals, service_units


def fake_remote(name: str, *lines: str, code: int = 0, err: str = "") -> Any:
    """Return a host whose journalctl prints these lines."""
    result = CommandResult(code, "".join(f"{line}\n" for line in lines).encode(), err)
    return SimpleNamespace(host=SimpleNamespace(name=name), run=lambda *_, **__: result)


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
    argv = JournalQuery(service_units("web"), 5, grep="--vacuum-size=1 $x").argv()
    assert "--grep=--vacuum-size=1 $x" in argv
    assert {"--unit=nexus-svc-web.service", "--unit=nexus-release-web.service"} <= set(argv)


def test_text_lines_omit_the_host_name() -> None:
    """Each line is already prefixed with the host's name in hosts.yml."""
    assert "--no-hostname" in JournalQuery(["web"], 5).argv()


def timestamp(second: int, zone: str = "+0000") -> str:
    return f"2026-01-01T{zone[1:3]}:00:{second:02}.000000{zone}"


@pytest.mark.parametrize("zone", ["+0100", "+01:00", "+00:00"])
def test_lines_of_all_hosts_are_sorted_by_time(zone: str) -> None:
    """Time zones and their notation do not matter, and a multi-line entry stays together."""
    hosts: Any = [
        fake_remote("w1", f"{timestamp(1)} a", f"{timestamp(3)} c", "    more of c"),
        fake_remote("w2", f"{timestamp(2, zone)} b"),
    ]
    journals = read_journals(hosts, JournalQuery(["web"], 3))
    assert ([line.text.split()[-1] for line in journals.lines], journals.errors) == (["b", "c", "c"], [])
    assert len(read_journals(hosts, JournalQuery(["web"], None)).lines) == 4
    assert read_journals(hosts, JournalQuery(["web"], 0)).lines == []


def test_json_mode_returns_fields_and_decodes_binary_messages() -> None:
    at = "1769848200000001"
    entry = {"__REALTIME_TIMESTAMP": at, "_SYSTEMD_UNIT": "nexus-svc-web.service", "MESSAGE": [104, 105, 255]}
    hosts: Any = [fake_remote("w1", json.dumps(entry))]
    [line] = read_journals(hosts, JournalQuery(["web"], None, as_json=True)).lines
    at = "2026-01-31T08:30:00.000001+00:00"
    assert line == JournalLine(
        "w1", 1769848200.000001, fields={"at": at, "host": "w1", "unit": "nexus-svc-web", "message": "hi�"}
    )


def test_invalid_pattern_is_an_error_but_no_match_is_not() -> None:
    hosts: Any = [fake_remote("w1", code=1), fake_remote("w2", code=1, err='Bad pattern "(": missing closing parenthesis\n')]
    journals = read_journals(hosts, JournalQuery(["web"], 5, grep="("))
    [error] = journals.errors
    assert (journals.lines, error.message) == ([], 'w2: journalctl: Bad pattern "(": missing closing parenthesis')
    assert "regular expression" in error.hint
