"""Run a load generator: wrk, or `keepalive_load.py` where wrk is unavailable.

Both connect over the load balancer's loopback interface. The network path to a lab host would cost more than the balancer.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from fabfile.common.errors import NexusError
from fabfile.lab import apt
from tests.bench.balancer.http_load import HttpSample, parse_keepalive_load, parse_wrk
from tests.bench.harness.measure import Progress
from tests.bench.harness.tools import last_line

_KEEPALIVE_LOAD = Path(__file__).with_name("keepalive_load.py")
_LOOPBACK = "127.0.0.1"
_MAX_SECONDS = 900  # seconds after which wrk exits if it is not stopped
# wrk resolves the URL's host name and sends that name in the handshake, so it gets a private /etc/hosts.
_WITH_HOSTS_FILE = 'mount --bind "$1" /etc/hosts && shift && exec "$@"'


@dataclass(frozen=True, slots=True)
class Generator:
    """A load generator.

    Attributes:
        argv: Returns the command line for a port, a number of connections and a method.
        by_signal: Whether it stops on SIGINT. Otherwise it stops when its stdin closes.
    """

    name: str
    argv: Callable[[int, int, str], Sequence[str]]
    parse: Callable[[str], HttpSample]
    by_signal: bool
    env: Mapping[str, str] = field(default_factory=lambda: dict(os.environ))


def find_wrk(progress: Progress) -> str:
    """Return the path of wrk, installing it if possible. Empty if it is unavailable or this is not root on Linux."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("nsenter", "unshare"))):
        return ""  # only root can enter another network namespace
    if shutil.which("wrk") is None and apt.can_install():
        try:
            apt.install_packages(["wrk"], progress)
        except NexusError as error:
            progress(f"wrk is unavailable: {error.message}")
    return shutil.which("wrk") or ""


def wrk(program: str, domain: str, hosts: Path, prefix: Sequence[str] = ()) -> Generator:
    """Return a wrk generator. It uses one thread, because it shares a few cores with the balancers.

    Args:
        hosts: Where to write the hosts file in which wrk resolves `domain`.
        prefix: A command prefix that enters the balancer's network namespace.
    """
    hosts.write_text(f"{_LOOPBACK} {domain}\n")
    post = hosts.with_name("post.lua")
    post.write_text('wrk.method = "POST"\nwrk.body = "a=1"\n')

    def argv(port: int, connections: int, method: str) -> list[str]:
        load = ["-t", "1", "-c", str(connections), "-d", f"{_MAX_SECONDS}s", "--timeout", "15s", "--latency"]
        load += ["--script", str(post)] if method == "POST" else []
        with_hosts = ["unshare", "--mount", "sh", "-c", _WITH_HOSTS_FILE, "sh", str(hosts)]
        return [*prefix, *with_hosts, program, *load, f"https://{domain}:{port}/"]

    return Generator(f"wrk {_wrk_version(program)}", argv, parse_wrk, by_signal=True)


def _wrk_version(program: str) -> str:
    """Extract `4.1.0` from `wrk debian/4.1.0-3+b2 [epoll] …`. The exit code is non-zero because no URL is given."""
    result = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    match = re.search(r"\d+(\.\d+)+", result.stdout + result.stderr)
    return match[0] if match else "(unknown version)"


def python_generator(domain: str, python: Sequence[str], env: Mapping[str, str] | None = None) -> Generator:
    """Return the fallback generator. `python` starts an interpreter on the balancer's host and forwards stdin to it."""

    def argv(port: int, connections: int, method: str) -> list[str]:
        return [
            *python,
            "-c",
            _KEEPALIVE_LOAD.read_text(encoding="utf-8"),
            _LOOPBACK,
            str(port),
            domain,
            str(connections),
            method,
        ]

    name = "Python threads (they use more CPU than wrk, which moves the ratios towards 1)"
    return Generator(name, argv, parse_keepalive_load, by_signal=False, env=dict(env or os.environ))


def run_under_load(
    generator: Generator, port: int, connections: int, action: Callable[[], None], method: str = "GET"
) -> HttpSample:
    """Generate load while `action` runs. Raises NexusError if the generator produced no result."""
    argv = generator.argv(port, connections, method)
    with tempfile.TemporaryFile("w+") as out:  # a pipe could fill up
        process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=out, stderr=out, env=generator.env)
        try:
            action()
        finally:
            _stop(process, generator)
        out.seek(0)
        text = out.read()
    try:
        return generator.parse(text)
    except ValueError as error:
        raise NexusError(f"{generator.name}: {error}: {last_line(text)}") from error


def _stop(process: subprocess.Popen[bytes], generator: Generator) -> None:
    assert process.stdin is not None
    process.stdin.close()
    if generator.by_signal:
        process.send_signal(signal.SIGINT)
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
