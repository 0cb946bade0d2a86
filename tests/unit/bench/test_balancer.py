"""bench.balancer: its load generators and its results."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.services import parser
from tests.bench.balancer import benchmark, report, services
from tests.bench.balancer.bare_caddy import KEEPALIVE, NO_KEEPALIVE
from tests.bench.balancer.http_load import HttpSample, lost_of_sent, parse_keepalive_load, parse_wrk, rate_ratio
from tests.bench.balancer.report import CHANGES, GET, NEXUS
from tests.bench.lab.project import link_sources

WRK = """Running 3s test @ https://bench.lab.test:9444/
  1 threads and 16 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency     5.46ms    2.77ms  27.53ms   75.90%
    Req/Sec     2.95k   465.90     3.70k    70.00%
  Latency Distribution
     50%  920.00us
     75%    6.73ms
     90%    9.04ms
     99%    1.45s
  8819 requests in 3.01s, 1.40MB read
Requests/sec:   2932.84
Transfer/sec:    478.31KB
"""
ERRORS = """  Socket errors: connect 1, read 2, write 3, timeout 4
  Non-2xx or 3xx responses: 5
"""
REFUSED = """unable to connect to bench.lab.test:9443 Connection refused
"""


def sample(rate: float, lost: int = 0, seconds: float = 10.0) -> HttpSample:
    return HttpSample(seconds, round(rate * seconds), lost, 2.5, 9.0)


def test_wrk_report_is_parsed_in_any_unit() -> None:
    assert parse_wrk(WRK) == HttpSample(3.01, 8819, 0, 0.92, 1450.0)


def test_wrk_errors_count_as_lost_requests() -> None:
    """wrk includes timeouts and error responses in its total, so they are subtracted from the good requests."""
    report = WRK.replace("Requests/sec", ERRORS + "Requests/sec")
    assert (parse_wrk(report).good, parse_wrk(report).lost) == (8819 - 5 - 4, 15)


@pytest.mark.parametrize("text", ["", REFUSED])
def test_wrk_output_without_a_report_is_an_error(text: str) -> None:
    """A load that never started must not count as zero requests."""
    with pytest.raises(ValueError, match="no report"):
        parse_wrk(text)


@pytest.mark.parametrize("text", ["", "Traceback (most recent call last):", '{"seconds": 1}', "3"])
def test_invalid_keepalive_load_output_is_an_error(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        parse_keepalive_load(text)


def test_rate_ratio_is_computed_per_round() -> None:
    """A round that was twice as slow for both has the same ratio; only good requests count."""
    ratio = rate_ratio([sample(50, 9), sample(100)], [sample(100), sample(200)])
    assert (ratio.median, ratio.low, ratio.high) == (0.5, 0.5, 0.5)
    with pytest.raises(ValueError, match="no request"):
        rate_ratio([sample(50)], [sample(0)])


def test_lost_of_sent_sums_all_rounds() -> None:
    """Lost requests also count as sent."""
    assert lost_of_sent([sample(10, 1), sample(10)]) == "1 of 201"


RESULTS = {
    (16, GET): {
        NEXUS: [sample(900), sample(960)],
        KEEPALIVE: [sample(1800), sample(2000)],
        NO_KEEPALIVE: [sample(1000)] * 2,
    },
    (16, CHANGES): {NEXUS: [sample(500, 1)] * 2, KEEPALIVE: [sample(400, 700)] * 2, NO_KEEPALIVE: [sample(500, 70)] * 2},
}


def test_table_has_a_row_for_each_balancer() -> None:
    rows = report.results_table(RESULTS).splitlines()
    assert rows[2] == "| 16, GET | Nexus Ops | 930 | 900–960 | 2.50 | 9.00 | 0 of 18600 | 1 |"
    assert rows[3] == f"| 16, GET | {KEEPALIVE} | 1900 | 1800–2000 | 2.50 | 9.00 | 0 of 38000 | 0.49 (0.48–0.50) |"
    assert rows[6].endswith("| 1400 of 9400 | 1.25 (1.25–1.25) |")
    assert len(rows) == 8


def test_goals_report_missed_ratios_and_lost_requests() -> None:
    lines = report.goals(RESULTS).splitlines()
    assert lines == [
        f"- MISSED: 16 connections, GET, Nexus Ops ÷ {KEEPALIVE} (at least 0.9): 0.49",
        "- lost by Nexus Ops with changes: 2 of 10002",
    ]


@pytest.mark.parametrize(("instances", "route"), [(2, False), (3, True)])
def test_services_file_extends_the_shipped_services(instances: int, route: bool) -> None:
    path = RESOURCES_DIR / "services.yml"
    shipped = {s.name: s for s in parser.parse_services(path.read_text(), path)}
    text = services.services(path.read_text(), instances, route)
    parsed = {s.name: s for s in parser.parse_services(text, path)}
    assert {name: parsed[name] for name in shipped} == shipped
    assert set(parsed) - set(shipped) == ({"bench", "bench-route"} if route else {"bench"})
    assert f"replicas: {instances}" in text.partition("  bench:")[2]


def test_link_sources_is_idempotent(tmp_path: Path) -> None:
    for _ in range(2):
        link_sources((RESOURCES_DIR / "services.yml").read_text(), RESOURCES_DIR, tmp_path)
    assert (tmp_path / "examples/visits/visits.py").samefile(RESOURCES_DIR / "examples/visits/visits.py")


# The remaining tests use a real Caddy from the artifact cache.


def test_balancer_order_rotates_between_rounds() -> None:
    """The first balancer of a round runs on a machine that is not warmed up."""
    requested_ports: list[int] = []

    def load(port: int, connections: int, action: Callable[[], None], method: str) -> HttpSample:
        requested_ports.append(port)
        return sample(100)

    ports = {NEXUS: 1, KEEPALIVE: 2, NO_KEEPALIVE: 3}
    benchmark.measure_rounds(lambda: None, ports, load, 3, lambda _: None)
    assert requested_ports == [1, 2, 3] * 4 + [2, 3, 1] * 4 + [3, 1, 2] * 4
