"""Count truncated responses to uploads, and measure what held requests cost another service. Needs no lab.

To try another Caddy: PYTHONPATH=remote_agents python -m tests.bench.balancer.loopback CADDY [UPLOADS]
"""

from __future__ import annotations

import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from statistics import median

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from tests.bench.balancer import bare_caddy, services
from tests.bench.balancer.report import NEXUS
from tests.bench.harness.measure import Progress
from tests.bench.harness.report import format_number, table
from tests.support.caddy.binaries import count_listeners
from tests.support.caddy.config_reader import SETTINGS, route
from tests.support.caddy.server import Balancer, running_balancer
from tests.support.local_servers import free_ports, wait

UPLOADS, HELD = 10_000, 1500
_DOMAIN = "web.test"
_BODIES = {"30 kB": (30_000, False), "2 MB": (2_000_000, False), "30 kB, chunked": (30_000, True)}
_RESPONSE_BYTES = 60_000  # more than the proxy receives together with the headers
_READER = f"""import os, http.server
class Reader(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    def do_POST(self):
        if "Content-Length" in self.headers:
            self.rfile.read(int(self.headers["Content-Length"]))
        else:
            while len(self.rfile.read(int(self.rfile.readline(), 16) + 2)) > 2: pass
        self.wfile.write(b"HTTP/1.1 200 OK\\r\\nContent-Length: {_RESPONSE_BYTES}\\r\\n\\r\\n" + bytes({_RESPONSE_BYTES}))
http.server.ThreadingHTTPServer.request_queue_size = 128
http.server.ThreadingHTTPServer((os.environ["BIND"], int(os.environ["PORT"])), Reader).serve_forever()
"""


@contextmanager
def _serving(argv: list[str], port: int, **variables: str) -> Iterator[tuple[str, int]]:
    env = {**os.environ, "BIND": "127.0.0.1", "PORT": str(port), **variables}
    with subprocess.Popen(argv, env=env, stderr=subprocess.DEVNULL) as process:
        try:
            wait(lambda: count_listeners(port))
            yield "127.0.0.1", port
        finally:
            process.kill()


@contextmanager
def _bare(program: str, directory: Path, instance: tuple[str, int]) -> Iterator[int]:
    ports, file = dict(zip(bare_caddy.PORTS, free_ports(2), strict=True)), directory / "Caddyfile"
    file.write_text(bare_caddy.caddyfile(_DOMAIN, ["{}:{}".format(*instance)], str(directory), ports))
    home = dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(directory / "bare"))
    with _serving([program, "run", "--config", str(file)], ports[bare_caddy.KEEPALIVE], **home) as (_, port):
        yield port


def _failed_uploads(port: int, options: list[str], count: int) -> int:
    argv = ["curl", "-ks", "--noproxy", "*", "--max-time", "60", "--parallel", "--parallel-max", "8", "-H", "Expect:"]
    argv += ["-o", os.devnull, "-w", "%{http_code} %{size_download}\n", "--resolve", f"{_DOMAIN}:{port}:127.0.0.1"]
    result = subprocess.run([*argv, *options, f"https://{_DOMAIN}:{port}/[1-{count}]"], capture_output=True, check=False)
    return count - result.stdout.decode().splitlines().count(f"200 {_RESPONSE_BYTES}")


def measure_uploads(balancer: Balancer, program: str, count: int, progress: Progress) -> str:
    """Return a table of the uploads without a complete response, from a server that reads the body and then responds."""
    rows, body = [], balancer.directory / "body"
    with (
        _serving([sys.executable, "-c", _READER], *free_ports(1)) as instance,
        _bare(program, balancer.directory, instance) as bare,
    ):
        balancer.publish([route()], instance)
        ports = (balancer.https, bare)
        wait(lambda: not any(_failed_uploads(port, ["-d", "x"], 1) for port in ports))
        for version, (name, (size, is_chunked)) in product(("1.1", "2"), _BODIES.items()):
            body.write_bytes(bytes(size))
            # Over HTTP/2, curl omits this header and the length.
            options = [f"--http{version}", "--data-binary", f"@{body}"]
            if is_chunked:
                options += ["-H", "Transfer-Encoding: chunked"]
            rows.append(
                [name, f"HTTP/{version}", *(f"{_failed_uploads(port, options, count)} of {count}" for port in ports)]
            )
            progress("  " + "  ".join(rows[-1]))
    return table(("upload", "protocol", f"incomplete responses, {NEXUS}", "bare Caddy"), rows)


def measure_held(balancer: Balancer, rounds: int, progress: Progress) -> str:
    """Return a table of one service's median latency while `HELD` requests wait for another."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    routes, rows = [route(), route("held", domain="*")], []

    def latency() -> float:
        # A fixed rate, because clients that wait for their responses would send nothing during a stall.
        with LoadGenerator(LoadTarget("127.0.0.1", _DOMAIN, port=balancer.https), 100) as load:
            time.sleep(5)
        return median(sample.ms for sample in load.samples)

    with _serving(services.upstream(), *free_ports(1)) as instance:
        for name, upstreams in {"has no instance": [], "refuses connections": [("127.0.0.9", instance[1])]}.items():
            samples = []
            for _ in range(rounds):
                balancer.publish(routes, instance)
                balancer.publish(routes, instance, assigned={"held"}, held=upstreams)
                normal = latency()
                with ExitStack() as stack:
                    clients = [stack.enter_context(_send_get(balancer.http)) for _ in range(HELD)]
                    samples.append((normal, latency()))
                    balancer.publish(routes, instance, assigned={"held"})
                    assert all(client.recv(99).startswith(b"HTTP/1.1 200") for client in clients), "a held request failed"
            figures = (*map(median, zip(*samples, strict=True)), median(held / normal for normal, held in samples))
            rows.append([name, *map(format_number, figures)])
            progress("  " + "  ".join(rows[-1]))
    return table(("another service", "normal p50 ms", f"with {HELD} held requests", "ratio (goal: at most 2)"), rows)


def _send_get(port: int) -> socket.socket:
    time.sleep(1 / HELD)  # requests that arrive together would also retry together, which a median hides
    client = socket.create_connection(("127.0.0.1", port), 60)
    client.sendall(b"GET / HTTP/1.1\r\nHost: held\r\n\r\n")
    return client


def measure(program: str, rounds: int, progress: Progress, uploads: int = UPLOADS) -> list[str]:
    """Return the Markdown of both measurements. `program` is Caddy 2.11.2 or later."""
    version = subprocess.run([program, "version"], capture_output=True, text=True, check=True).stdout.split()[0]
    with (
        tempfile.TemporaryDirectory() as directory,
        running_balancer(program, Path(directory), {**SETTINGS, "internal": True, "hold": True}) as balancer,
    ):
        tables = measure_held(balancer, rounds, progress), measure_uploads(balancer, program, uploads, progress)
    return [f"Outside the lab, on the loopback interface, with Caddy {version.removeprefix('v')}:\n", *tables]


if __name__ == "__main__":
    print(*measure(sys.argv[1], 3, print, *map(int, sys.argv[2:])), sep="\n")
