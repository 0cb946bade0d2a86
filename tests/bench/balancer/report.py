"""Render the table, goals and notes of bench.balancer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median

from tests.bench.balancer.bare_caddy import KEEPALIVE
from tests.bench.balancer.http_load import HttpSample, lost_of_sent, rate_ratio
from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.harness.stats import Spread, spread

NEXUS = "Nexus Ops"
GET, POST, UNEVEN, CHANGES = "GET", "POST", "GET with a slow replica", "GET with changes"
CONNECTIONS = (16, 64)
GOAL = 0.9
Results = Mapping[tuple[int, str], Mapping[str, Sequence[HttpSample]]]  # (connections, phase) -> balancer -> samples

_COLUMNS = (
    "connections",
    "balancer",
    "requests/s",
    "min–max",
    "p50 ms",
    "p99 ms",
    "lost of sent",
    "Nexus Ops ÷ this (min–max)",
)

NOTES = """Each keep-alive connection sends sequential requests over TLS and HTTP/1.1, on the loopback interface of the
load balancer's host. The response is 3 bytes. All three balancers use the same two instances of a fast service, on two
workers. Everything shares one machine's cores; on real hosts, the instances and clients would not slow the balancer down.

- *Nexus Ops*: Caddy as the balancer agent configures it (access log, security headers, upstream lookup, retries).
  *bare Caddy*: the same binary on the same host with only an access log and `least_conn`, with and without keep-alive to
  its upstreams. Ratios compare successful requests per second (status below 400) within one round.
- Nexus Ops sends each POST on a new connection, because only a failed dial proves that it is safe to send elsewhere.
- *with a slow replica*: one of three instances takes 1 s for each response, and the others 20 ms.
- *with changes*: under load, `service.scale` adds an instance, `service.restart` restarts all instances, a route is added
  to `services.yml` and removed, and `service.scale` removes the instance. These commands also use CPU.
- *lost*: requests in all rounds that failed, had a status of 400 or above, or timed out after 15 s. p50 and p99 are the
  medians over the rounds.
"""


def results_table(results: Results) -> str:
    rows = []
    for (connections, phase), samples in results.items():
        for name, rounds in samples.items():
            rates = spread([s.rate for s in rounds])
            rows.append(
                [
                    f"{connections}, {phase}",
                    name,
                    f"{rates.median:.0f}",
                    f"{rates.low:.0f}–{rates.high:.0f}",
                    format_number(median(s.p50 for s in rounds)),
                    format_number(median(s.p99 for s in rounds)),
                    lost_of_sent(rounds),
                    "1" if name == NEXUS else _format_ratio(rate_ratio(samples[NEXUS], rounds)),
                ]
            )
    return table(_COLUMNS, rows)


def _format_ratio(ratio: Spread) -> str:
    """Format a ratio and its range: `0.47 (0.45–0.49)`."""
    return f"{format_number(ratio.median)} ({format_number(ratio.low)}–{format_number(ratio.high)})"


def goals(results: Results) -> str:
    """Return the throughput goals for GET, and the requests that Nexus Ops lost during changes."""
    lines = ""
    for (connections, phase), samples in results.items():
        if phase in (GET, UNEVEN):
            reached = rate_ratio(samples[NEXUS], samples[KEEPALIVE]).median
            subject = f"{connections} connections, {phase}, Nexus Ops ÷ {KEEPALIVE}"
            lines += goal_line(f"{subject} (at least {GOAL})", GOAL, reached)
    lost = [lost_of_sent(samples[NEXUS]) for (_, phase), samples in results.items() if phase == CHANGES]
    return lines + (f"- lost by Nexus Ops with changes: {', '.join(lost)}\n" if lost else "")
