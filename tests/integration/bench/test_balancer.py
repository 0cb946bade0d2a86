"""The counterpart of tests/unit/bench/test_balancer.py: the cases that need a real server."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping

import pytest

from fabfile.common.errors import NexusError
from tests.bench.balancer import bare_caddy, benchmark, keepalive_load, load_generators, report, services
from tests.bench.balancer.bare_caddy import KEEPALIVE, NO_KEEPALIVE
from tests.bench.balancer.http_load import HttpSample
from tests.bench.balancer.report import GET, NEXUS
from tests.support.caddy.binaries import free_ports
from tests.unit.bench import test_balancer as unit_tests

caddy = unit_tests.caddy
balancers = unit_tests.balancers


@pytest.mark.skipif(shutil.which("sh") is None, reason="needs sh")
def test_host_scripts_have_valid_shell_syntax() -> None:
    """The Caddyfile is embedded as one quoted argument."""
    for script in (bare_caddy.start_script("a.test", ["10.0.0.1:80"]), bare_caddy.stop_script()):
        subprocess.run(["sh", "-n"], input=script.encode(), check=True)


def load_until(enough: int) -> benchmark.LoadDuring:
    """Return an in-process load generator that runs until `enough` requests have succeeded, or as many have failed."""

    def wait(load: keepalive_load.Load) -> None:
        deadline = time.monotonic() + 60
        while max(load.counted()) < enough:
            assert time.monotonic() < deadline, "the load makes no progress"
            time.sleep(0.02)

    def measure(port: int, connections: int, action: Callable[[], None], method: str) -> HttpSample:
        action()
        return HttpSample(**keepalive_load.Load("127.0.0.1", port, services.DOMAIN, method).run(connections, wait))  # type: ignore[arg-type]

    return measure


@pytest.mark.slow
def test_every_balancer_is_measured_in_every_phase_without_loss(balancers: Mapping[str, int]) -> None:
    messages = list[str]()
    results = benchmark.measure_rounds(lambda: None, balancers, load_until(50), 1, messages.append)
    counted = {
        key: {name: (s[0].lost, s[0].good >= 50, 0 < s[0].p50 <= s[0].p99) for name, s in samples.items()}
        for key, samples in results.items()
    }
    expected = dict.fromkeys((NEXUS, KEEPALIVE, NO_KEEPALIVE), (0, True, True))
    assert counted == {(n, phase): expected for n in (16, 64) for phase in (GET, report.POST)}
    assert len(messages) == 12
    assert len(report.results_table(results).splitlines()) == 2 + 12


def test_refused_connections_count_as_lost_requests() -> None:
    (port,) = free_ports(1)
    lost = load_until(20)(port, 2, lambda: None, GET)
    assert (lost.good, lost.lost >= 20, lost.p99) == (0, True, 0)


def test_python_generator_stops_when_stdin_closes() -> None:
    """`docker exec` would not forward a signal to it."""
    (port,) = free_ports(1)
    load = load_generators.python_generator(services.DOMAIN, [sys.executable])
    result = load_generators.run_under_load(load, port, 2, lambda: None)
    assert result.good == 0  # a generator that had to be killed would have printed no result


def test_generator_failure_reports_its_last_output_line() -> None:
    broken = load_generators.python_generator("a.test", [sys.executable, "-c", "raise SystemExit('no such thing')"])
    with pytest.raises(NexusError, match="no such thing"):
        load_generators.run_under_load(broken, 1, 1, lambda: None)
