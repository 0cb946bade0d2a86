"""The part of bench.standby that compares writes with `standby: true` and `standby: async`."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import astuple, dataclass
from itertools import count
from statistics import median

from fabfile.chaos.runner.load import LoadTarget, connect, make_tls_context
from fabfile.lab import compose
from tests.bench.harness.report import format_number, goal_line
from tests.e2e.support.lab import eventually
from tests.e2e.support.standby import DIRECTORY, DOMAIN, SECONDS, Site

IMAGE = f"{DIRECTORY}/.standby/default"
SECTORS_WRITTEN = f"awk '{{ print $7 }}' /sys/block/$(basename $(findmnt -nvo SOURCE {IMAGE}/mnt))/stat"
NOTES = """\
- Each write round alternates the order of `standby: true` and `standby: async`, and the table has the medians of the rounds.
  An upload stores 50 kB in each of two volumes without a sync. The clients use the load balancer of the third host.
"""
_BODY = os.urandom(50_000)
_CLIENTS, _PERIOD = 50, 10.0  # the period is in seconds
_NUMBERS = count(10**9)


@dataclass(frozen=True)
class Round:
    """The results of one mode. Latencies are medians in milliseconds, and sizes are kB written to the active image."""

    upload: float
    idle_post: float
    rate: float
    get: float
    size_alone: float
    size_together: float


_LABELS = (
    "one client's upload, ms",
    "a POST that changes nothing, ms",
    f"{_CLIENTS} clients that upload twice a second, requests per s",
    "a GET during those uploads, ms",
    "kB written per upload, one client",
    f"kB written per upload, {_CLIENTS} clients",
)


def _time_requests(address: str, method: str, path: Callable[[], str], interval: float, delay: float = 0) -> list[float]:
    """Start a request every `interval` seconds, or after a later response, and return the latencies in milliseconds."""
    target, latencies = LoadTarget(address, DOMAIN, "/"), []
    context = make_tls_context(target)
    time.sleep(delay)
    deadline = time.monotonic() + _PERIOD
    while time.monotonic() < deadline:
        with closing(connect(target, context)) as connection:
            connection.sock.settimeout(SECONDS)
            while connection.sock and (started := time.monotonic()) < deadline:  # Caddy 2.6.2 closes it after a POST
                connection.request(method, path(), _BODY if method == "POST" else None)
                response = connection.getresponse()
                response.read()
                assert response.status == 200, response.status
                latencies.append(1000 * (time.monotonic() - started))
                time.sleep(max(0.0, started + interval - time.monotonic()))
    return latencies


def _measure_round(site: Site, mode: bool | str) -> Round:
    site.configure(standby=mode)
    site.lab.inv_ok("deploy", "--yes")
    eventually(lambda: site.standby()["protects_writes"] is (mode is True), SECONDS, site.standby)
    active, standby = site.standby()["active"], site.standby()["host"]
    eventually(lambda: site.standby()["can_take_over"], SECONDS, site.standby)
    address = next(node.ssh for node in compose.NODES if node.name in set(site.servers()) - {active, standby})

    def upload_path() -> str:
        return f"/upload/{next(_NUMBERS)}"

    def written() -> float:
        return 0.512 * int(site.lab.run(active, f"sync -f {IMAGE}/mnt && {SECTORS_WRITTEN}"))

    idle_posts, before = _time_requests(address, "POST", lambda: "/upload/", 0.25), written()
    uploads, between = _time_requests(address, "POST", upload_path, 0.25), written()
    with ThreadPoolExecutor(_CLIENTS) as pool:
        delays = (0.5 * number / _CLIENTS for number in range(_CLIENTS))
        clients = pool.map(lambda delay: _time_requests(address, "POST", upload_path, 0.5, delay), delays)
        gets = _time_requests(address, "GET", lambda: "/", 0.05)
        total = sum(map(len, clients))
    assert site.standby()["can_take_over"], "the failover was suspended, so the writes did not wait for the standby"
    sizes = (between - before) / len(uploads), (written() - between) / total
    return Round(median(uploads), median(idle_posts), total / _PERIOD, median(gets), *sizes)


def measure_writes(site: Site, runs: int, *, clouds: bool) -> tuple[list[list[str]], list[str]]:
    """Return the table's rows and the goals' lines. The site has `standby: true` afterwards."""
    rounds: dict[bool | str, list[Round]] = {True: [], "async": []}
    for number in reversed(range(runs)):
        for mode in list(rounds) if number % 2 else reversed(rounds):
            rounds[mode].append(_measure_round(site, mode))
    held, plain = (Round(*map(median, zip(*map(astuple, each), strict=True))) for each in rounds.values())
    rows = [
        ["writes, `true` and `async`", label, f"{format_number(first)} and {format_number(second)}"]
        for label, first, second in zip(_LABELS, astuple(held), astuple(plain), strict=True)
    ]
    goals = [
        goal_line("the latency added to an upload, in ms", 50, held.upload - plain.upload, more_is_better=False),
        goal_line("that added to a POST that changes nothing", 10, held.idle_post - plain.idle_post, more_is_better=False),
        goal_line(f"the throughput of {_CLIENTS} clients, against `async`", 0.8, held.rate / plain.rate),
        goal_line("the latency of a GET meanwhile, against `async`", 1.2, held.get / plain.get, more_is_better=False),
    ]
    return rows, goals[2:] if clouds else goals  # between clouds, the latencies depend on the distance
