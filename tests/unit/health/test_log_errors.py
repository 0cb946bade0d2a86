"""The selection and summary of error lines in the journal."""

from __future__ import annotations

import pytest

from fabfile.health.log_errors import error_query, summarize_log_errors
from fabfile.session.ssh.journal import JournalLine

RELOADED = '{"level":"error","ts":1.5,"logger":"http","msg":"server shutdown","error":"context canceled"}'


def line(host: str, unit: str, message: str) -> JournalLine:
    return JournalLine(host=host, at=1.0, unit=unit, message=message, priority=6, cursor="", app=None)


def test_routine_errors_are_not_reported() -> None:
    assert summarize_log_errors([line("lb1", "caddy", RELOADED)]) == ""
    assert summarize_log_errors([line("lb1", "caddy", RELOADED.replace("context canceled", "address already in use"))])


def test_summary_counts_errors_by_host_and_unit() -> None:
    disk_full = line("m1", "consul", "[ERROR] agent.server.raft: failed to take snapshot: disk full")
    text = summarize_log_errors([disk_full, disk_full, line("w1", "caddy", "\x1b" + "x" * 1000)])
    assert text.startswith("3 lines (m1 consul 2, w1 caddy 1), latest: w1 caddy: \\x1bxxx")
    assert len(text) < 400


@pytest.mark.parametrize(("age", "since"), [(2.6, "-2600ms"), (0.0009, "-0ms"), (-3, "-0ms"), (86400, "-300000ms")])
def test_query_reaches_neither_the_deploy_nor_old_outages(age: float, since: str) -> None:
    assert error_query(["consul.service"], age).since == since
