"""The options and the output of `inv requests`."""

from __future__ import annotations

import pytest

from fabfile.common.errors import InputError
from fabfile.observe.monitoring.request_views import request_line, summary_row, top_paths
from fabfile.observe.monitoring.requests import build_query
from nexus_agents.protocol.requests import LoggedRequest, PathSummary, RequestQuery

HOSTILE = "\x1b]0;title\x07\r\n\x9b2J\u202e"


def test_options_become_a_query() -> None:
    expected = RequestQuery(since=-5400, statuses=("5", "404", "30"), slower_than=0.25, limit=10_000)
    assert build_query("1h30m", "5XX,404,30x", "250ms", -1) == expected


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (("soon", "", "", -1), "--since"),
        (("", "5x0", "", -1), "--status 5x0"),
        (("", "", "fast", -1), "--slower-than fast"),
        (("", "", "", 10**6), "the limit is 100000"),
    ],
)
def test_invalid_option_is_named(options: tuple[str, str, str, int], error: str) -> None:
    with pytest.raises(InputError, match=error):
        build_query(*options)


def test_text_of_a_client_cannot_control_the_terminal() -> None:
    request = LoggedRequest(1.0, 200, 0.1, HOSTILE, HOSTILE, HOSTILE, HOSTILE, "web", "", HOSTILE)
    assert request_line(request, "w1").isprintable()
    assert "".join(summary_row(PathSummary("web", HOSTILE, HOSTILE, HOSTILE, 1, 0, 1.0, 1.0))).isprintable()


def test_summaries_of_all_balancers_are_merged_before_they_are_ranked() -> None:
    def summary(path: str, *totals: float) -> PathSummary:
        return PathSummary("web", "GET", "web.test", path, *totals)

    top = top_paths([summary("/a", 1, 1, 3.0, 3.0), summary("/b", 2, 0, 4.0, 2.5), summary("/a", 9, 2, 1.0, 0.5)])
    assert top["slowest"] == [summary("/b", 2, 0, 4.0, 2.5), summary("/a", 10, 3, 4.0, 3.0)]
    assert top["failing"] == [summary("/a", 10, 3, 4.0, 3.0)]


def test_broken_response_is_not_shown_as_fast():
    assert "200 aborted" in request_line(LoggedRequest(1.0, 200, 0.0, "GET", "web.test", "/", "", "web", "", ""), "")
