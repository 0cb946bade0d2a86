"""Read requests from rotated, damaged and growing logs."""

from __future__ import annotations

import gzip
import io
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.balancer.caddy.config import validate_routes
from nexus_agents.balancer.requests import main, selection
from nexus_agents.balancer.requests.main import answer
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.requests import RequestQuery
from tests.support.caddy.access_log import log_line
from tests.support.caddy.config_reader import route


def lines(start: int, end: int) -> bytes:
    return b"".join(log_line(at) for at in range(start, end))


def read(log: Path, **query: Any) -> list[Any]:
    return [row for batch in answer(RequestQuery(**query), log, ()) for row in batch]


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """The second file is being compressed."""
    (tmp_path / "access-2027-01-01T00-00-00.000.log.gz").write_bytes(gzip.compress(lines(1, 100)))
    (tmp_path / "access-2027-01-02T00-00-00.000.log").write_bytes(lines(100, 200))
    (tmp_path / "access-2027-01-02T00-00-00.000.log.gz").write_bytes(gzip.compress(lines(100, 200))[:200])
    (tmp_path / "access.log").write_bytes(lines(200, 5000))
    return tmp_path / "access.log"


@pytest.mark.parametrize(("since", "limit"), [(0, 10_000), (0, 4850), (150, 10_000), (3333, 10_000), (3333, 3), (0, 0)])
def test_each_request_is_read_once_and_in_order(log: Path, since: int, limit: int) -> None:
    assert [request.at for request in read(log, since=since, limit=limit)] == [*range(max(since + 1, 5000 - limit), 5000)]


def test_damage_hides_only_the_damaged_lines(tmp_path: Path) -> None:
    (tmp_path / "access-1.log.gz").write_bytes(b"not gzip")
    (tmp_path / "access.log").write_bytes(log_line(1) + b"\0" * 5000 + b"\n" + log_line(2) + log_line(3)[:-40])
    assert [request.at for request in read(tmp_path / "access.log")] == [1, 2]
    assert read(tmp_path / "missing.log") == []


def test_follower_continues_across_a_partial_line_and_a_rotation(log: Path) -> None:
    batches, seen = answer(RequestQuery(since=4998, follow=30), log, ()), []

    def expect(*times: int) -> None:
        while len(seen) < len(times):
            seen.extend(request.at for request in next(batches))
        assert seen == [*times]
        seen.clear()

    with log.open("ab", buffering=0) as file:
        expect(4999)
        file.write(log_line(5000) + log_line(5001)[:100])
        expect(5000)
        file.write(log_line(5001)[100:])
        log.rename(log.with_name("access-2027-01-03T00-00-00.000.log"))
    log.write_bytes(log_line(5002))
    expect(5001, 5002)


def test_summary_stays_small_if_every_path_differs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "_MAX_PATHS", 5)
    (log := tmp_path / "access.log").write_bytes(b"".join(log_line(1, f"/a{n}", 500 if n % 2 else 404) for n in range(100)))
    totals = {summary.path: summary.requests for summary in read(log, summarizes=True)}
    assert (len(totals), totals["(all 404s)"], totals["(other paths)"]) == (6, 50, 46)


def test_password_in_a_whole_url_is_omitted(tmp_path: Path) -> None:
    (log := tmp_path / "access.log").write_bytes(log_line(1, "http://me:hidden@web.test/a/b?c"))
    assert [row.path for row in (*read(log), *read(log, summarizes=True))] == ["/a/b", "/a/b"]


def test_exact_query_assigns_no_line_by_todays_routes(tmp_path: Path) -> None:
    (log := tmp_path / "access.log").write_bytes(log_line(1) + log_line(2).replace(b'"service":"web",', b""))
    for is_exact, times in ((False, [1, 2]), (True, [1])):
        [found] = answer(RequestQuery(services=("web",), is_exact=is_exact), log, validate_routes([route()])[0])
        assert [request.at for request in found] == times


def test_deploy_key_is_told_that_an_old_caddy_cannot_answer(tmp_path, monkeypatch, capsys):
    (settings := tmp_path / "balancer.json").write_text('{"hold": false}')
    monkeypatch.setattr(main, "_SETTINGS", settings)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(encode(RequestQuery(is_exact=True)))))
    assert main.main() == 1
    assert "only an operator" in capsys.readouterr().err
