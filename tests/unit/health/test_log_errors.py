"""Parsing, classification and summary of error lines in the journal."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.health.log_errors import (
    HARMLESS_PATTERNS,
    LogLine,
    classify_log_lines,
    journal_range,
    parse_log_lines,
    summarize_log_errors,
)

RELOADED = LogLine(
    "caddy.service",
    '{"level":"error","ts":1.5,"logger":"http","msg":"server shutdown","error":"context canceled","addresses":[":443"]}',
)
UNKNOWN_TOKEN = LogLine("consul.service", '[ERROR] agent: Coordinate update error: error="ACL not found"')
REAL_ERROR = LogLine("consul.service", "[ERROR] agent.server.raft: failed to take snapshot: disk full")


def journal(*lines: LogLine, **fields: Any) -> bytes:
    return "".join(json.dumps({"MESSAGE": x.text, "_SYSTEMD_UNIT": x.unit, **fields}) + "\n" for x in lines).encode()


def test_caddy_reload_error_is_harmless_only_for_caddy() -> None:
    """A reload cancels the old server's context while connections are still open."""
    assert classify_log_lines([RELOADED, RELOADED], []) == ([], [HARMLESS_PATTERNS[0]] * 2)
    other = LogLine("consul.service", RELOADED.text)
    assert classify_log_lines([RELOADED, other], [])[0] == [other]
    bind_error = LogLine("caddy.service", RELOADED.text.replace("context canceled", "bind: address already in use"))
    assert classify_log_lines([bind_error], [])[0] == [bind_error]


def test_agents_check_for_its_configuration_is_harmless() -> None:
    """After a restart, Caddy does not have the configuration, and logs the agent's request as an error."""
    text = '{"level":"error","logger":"admin.api","error":"unknown object ID \'nexus-f1ee16de\'","status_code":404}'
    assert classify_log_lines([LogLine("caddy.service", text)], [])[0] == []


def test_unknown_token_is_harmless_only_right_after_deploy() -> None:
    """A Consul agent caches the failed lookup for 30 s."""
    assert classify_log_lines([UNKNOWN_TOKEN], [])[0] == []
    assert classify_log_lines([UNKNOWN_TOKEN], [UNKNOWN_TOKEN])[0] == [UNKNOWN_TOKEN]


def test_harmless_patterns_have_reason_and_are_specific() -> None:
    for rule in HARMLESS_PATTERNS:
        assert rule.reason
        assert not rule.matches(REAL_ERROR)
        assert not rule.matches(LogLine(rule.unit or "x", ""))


def test_summary_counts_errors_by_host_and_unit() -> None:
    errors = [("m1", REAL_ERROR), ("m1", REAL_ERROR), ("w1", LogLine("caddy.service", "x" * 1000))]
    text = summarize_log_errors(errors, [])
    assert text.startswith("3 lines (m1 consul.service 2, w1 caddy.service 1), latest: w1 caddy.service: xxx")
    assert len(text) < 400
    assert summarize_log_errors(errors[:1], []).startswith("1 line (m1 consul.service 1), latest: ")
    assert (
        summarize_log_errors([], [HARMLESS_PATTERNS[0]] * 2)
        == "none, except harmless ones: 2 because a reload does not wait for old connections"
    )
    assert summarize_log_errors([], []) == "none"


def test_parses_journalctl_json_output() -> None:
    """Invalid UTF-8 arrives as a byte array. systemd's messages about a unit are attributed to that unit."""
    assert parse_log_lines(journal(REAL_ERROR, RELOADED)) == [REAL_ERROR, RELOADED]
    assert parse_log_lines(journal(LogLine("init.scope", "a"), UNIT="caddy.service")) == [LogLine("caddy.service", "a")]
    assert parse_log_lines(b'{"MESSAGE": [97, 255, 27], "_SYSTEMD_UNIT": "a.service"}\n') == [
        LogLine("a.service", "a\ufffd\\x1b")
    ]


@pytest.mark.parametrize("text", [b"", b"\n", b" \n\n"])
def test_blank_output_has_no_lines(text: bytes) -> None:
    assert parse_log_lines(text) == []


@given(
    st.binary(max_size=60)
    | st.dictionaries(
        st.sampled_from(["MESSAGE", "UNIT", "_SYSTEMD_UNIT"]),
        st.none() | st.integers() | st.text() | st.lists(st.integers()),
    ).map(lambda fields: json.dumps(fields).encode())
)
def test_arbitrary_output_can_be_parsed_and_summarized(output: bytes) -> None:
    lines = parse_log_lines(output)
    assert summarize_log_errors([("m1", line) for line in classify_log_lines(lines, [])[0]], [])


def test_outage_errors_count_only_while_recent() -> None:
    """Otherwise one reboot would fail every verify until the next deploy. Other errors never expire."""
    booting = LogLine("consul.service", '[ERROR] agent.http: Request error: error="No known Consul servers"')
    other = LogLine("consul.service", "[ERROR] agent.server.raft: no space left on device")
    assert classify_log_lines([booting, other], [], [booting])[0] == [booting, other]
    assert classify_log_lines([booting, other], [], [])[0] == [other]


@pytest.mark.parametrize(("age", "since"), [(2.6, "-2600ms"), (0.0009, "-0ms"), (-3, "-0ms")])
def test_journal_range_never_reaches_back_into_the_deploy(age: float, since: str) -> None:
    assert journal_range(age) == ["--since", since]
