"""bench.balancer: its load generators and its results.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadTarget, fetch, make_tls_context
from fabfile.common.errors import NexusError
from nexus_agents.balancer.caddy.config import build_config, encode
from nexus_agents.balancer.upstream_dns import UpstreamRecords
from nexus_agents.balancer.upstreams import Upstreams
from tests.bench.balancer import bare_caddy, benchmark, keepalive_load, load_generators, report, services
from tests.bench.balancer.bare_caddy import KEEPALIVE, NO_KEEPALIVE
from tests.bench.balancer.http_load import HttpSample
from tests.bench.balancer.report import GET, NEXUS
from tests.support.caddy.binaries import free_ports, newest_in_cache
from tests.support.caddy.server import upstreams_dns
from tests.support.messages import make_route


@pytest.fixture(scope="module")
def caddy(tmp_path_factory: pytest.TempPathFactory) -> str:
    return newest_in_cache(tmp_path_factory.mktemp("caddy"))


def wait_until_ready(port: int) -> None:
    """Wait for status 200."""
    target = LoadTarget("127.0.0.1", services.DOMAIN, port=port)
    deadline = time.monotonic() + 60
    while True:
        try:
            outcome = f"status {fetch(target, make_tls_context(target))[0]}"
        except OSError as error:
            outcome = repr(error)
        if outcome == "status 200":
            return
        assert time.monotonic() < deadline, f"port {port}: {outcome}"
        time.sleep(0.1)


@pytest.fixture
def balancers(caddy: str, tmp_path: Path) -> Iterator[Mapping[str, int]]:
    """Start the managed and the bare Caddys in front of two upstreams, and yield their loopback ports."""
    port, dns_port, managed, http, keepalive, no_keepalive = free_ports(6)
    upstreams = (("127.0.0.1", port), ("127.0.0.2", port))
    ports = {NEXUS: managed, KEEPALIVE: keepalive, NO_KEEPALIVE: no_keepalive}
    dials = [f"{host}:{port}" for host, port in upstreams]
    (tmp_path / "Caddyfile").write_text(bare_caddy.caddyfile(services.DOMAIN, dials, str(tmp_path), ports))
    route = make_route("bench", domain=services.DOMAIN)
    settings = {
        "email": None,
        "internal": True,
        "http_port": http,
        "https_port": managed,
        "bind": "127.0.0.1",
        "access_log": f"{tmp_path}/access.log",
        "listen": f"unix/{tmp_path}/managed.sock",
        "resolver": ("127.0.0.1", dns_port),
        "ports": {"bench": [port]},
        "runtime": str(tmp_path),
    }
    (tmp_path / "managed.json").write_bytes(encode(build_config([route], settings)))
    UpstreamRecords(tmp_path, settings["bind"]).write({"bench": Upstreams(instances=upstreams)})

    def home_variables(subdirectory: str) -> Mapping[str, str]:
        return {name: str(tmp_path / subdirectory) for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME")}

    instance = [sys.executable, *services.upstream()[1:]]
    commands = [
        *((instance, {"BIND": host, "PORT": str(port)}) for host, port in upstreams),
        ([caddy, "run", "--config", str(tmp_path / "Caddyfile"), "--adapter", "caddyfile"], home_variables("bare")),
        ([caddy, "run", "--config", str(tmp_path / "managed.json")], home_variables("managed")),
    ]
    with (tmp_path / "log").open("w") as log:
        running = [subprocess.Popen(a, env={**os.environ, **e}, stdout=log, stderr=log) for a, e in commands]
    try:
        with upstreams_dns(tmp_path, dns_port):
            for port in ports.values():
                wait_until_ready(port)
            yield ports
    finally:
        for process in running:
            process.kill()  # Caddy would wait for its connections
            process.wait()


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("wrk") is None, reason="needs wrk, and root for its hosts file")
def test_wrk_connects_by_domain_name(balancers: Mapping[str, int], tmp_path: Path) -> None:
    """wrk must resolve the domain to loopback and send it as SNI, or a balancer has no certificate to offer."""
    load = load_generators.wrk(str(shutil.which("wrk")), services.DOMAIN, tmp_path / "etc-hosts")
    assert load.name.startswith("wrk 4")
    for port in balancers.values():
        result = load_generators.run_under_load(load, port, 16, lambda: time.sleep(3), report.POST)
        assert (result.lost, result.good > 0, 0 < result.p50 <= result.p99) == (0, True, True)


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
