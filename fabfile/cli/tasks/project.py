"""demo and test: deploy the lab's cluster on this machine, and run the tests."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from invoke.context import Context
from invoke.exceptions import Exit

from ...core.model.cluster import Cluster
from ...core.resources import INSTALLED, ROOT
from ..console.command import command
from ..console.inputs import load_with_services, select_hosts
from ..console.output import say

if TYPE_CHECKING:
    from ...core.model.service import Services

# The tests that need no lab, in two halves that take equally long
FAST = (("tests/unit/agents", "tests/sim"), ("tests/unit", "--ignore=tests/unit/agents", "tests/shell"))
LONG_NIGHTS = ("--nights", "1200")  # seconds of simulation with --long, and all processors
REPLAY = ("tests/sim/test_nights.py", "-k", "promise", "-s", "-q", "-p", "no:cacheprovider")
_MOST_REQUESTS = 20  # of the demo to one service: the balancer is free to choose one instance twice
NOTHING_COLLECTED = 5  # pytest's exit code where --only selects no test of a folder


@command()
def demo(c: Context, debug: bool = False) -> None:
    """Start the lab on this machine, deploy the cluster and its services to it, and check them. Minutes the first time."""
    from ...lab import home, nodes, shipped_secret
    from ...lab import service_image as images
    from ..flows.deploy import Options, run_deploy
    from .health import status, verify

    nodes.up(lambda text: say(f"lab: {text}"))
    images.ensure(images.workers())
    shipped_secret.ensure()
    shipped = str(home.inventory())
    cluster, services = load_with_services(shipped)
    run_deploy(cluster, services, select_hosts(cluster, "all"), Options("demo", yes=True, new_sources=True))
    status(c, inventory_=shipped)
    verify(c, inventory_=shipped)
    _request_services(cluster, services)
    if INSTALLED:
        say(f"the lab's hosts.yml and services.yml are in {home.home()}: go there for")
    say("next: ./inv status, ./inv plan, ./inv add-worker 127.0.7.7; ./inv lab.down takes it all away")


def _request_services(cluster: Cluster, services: Services) -> None:
    """Requests each service through the balancer, as its users do. Exit code 1 for an answer other than 200."""
    from ...drills.course.load_connections import LoadTarget, context_for, fetch

    balancer = cluster.having("loadbalancer")[0]
    for service in services:
        if service.domain:
            target = LoadTarget(balancer.ssh, service.domain, service.path)
            ask = partial(fetch, target, context_for(target))
            status, texts = answers(ask, service.replicas.min)
            print(f"https://{service.domain}{service.path} by way of {balancer.name}: {status} {'; '.join(texts)}")
            if status != 200:
                raise Exit(code=1)


def answers(ask: Callable[[], tuple[int, bytes]], instances: int, pause: float = 0.5) -> tuple[int, list[str]]:
    """The last status, and what was answered until as many instances have been heard: the last word names the host.

    pause: seconds after an answer other than 200. A service may pass a moment before its database's name is known.
    """
    status, text, texts = 0, "", list[str]()
    for _ in range(_MOST_REQUESTS):
        status, body = ask()
        text = body.decode("utf-8", "replace").strip()
        if status != 200:
            time.sleep(pause)
        elif text not in texts:
            texts.append(text)
        if len({text.rpartition(" ")[2] for text in texts}) >= instances:
            break
    return status, texts if status == 200 else [text]


def _ensure_nft() -> None:
    """The tests check the firewall's rules and the drills' tables with nft itself, and are skipped without it."""
    from ...lab import debian_packages as packages

    if shutil.which("nft", path=f"{os.environ.get('PATH', '')}:/usr/sbin") is None and packages.can_install():
        packages.install(["nftables"], lambda text: say(f"test: {text}"))


@command(checkout_only=True, help={"unit": "only the tests that need no lab", "only": "pytest's -k expression",
               "long": "also those that try more of the same in the lab, and 20 minutes of simulation; minutes more",
               "seed": "replay one simulated night and print its history, and nothing else"})  # fmt: skip
def test(c: Context, unit: bool = False, only: str = "", long: bool = False, seed: int = -1) -> None:
    """Run linters, types and tests. The lab's tests rebuild the lab, and take it down at the end."""
    if seed >= 0:
        _exit_on_failure(subprocess.call([sys.executable, "-m", "pytest", *REPLAY, "--seed", str(seed)], cwd=ROOT))
        return
    _ensure_nft()
    marks = "not arm64" if long else "not arm64 and not long"
    pytest = [sys.executable, "-m", "pytest", "-m", marks, *(["-k", only] if only else [])]
    halves = [[*pytest, *half, "-p", "no:cacheprovider"] for half in FAST]
    halves[0] += LONG_NIGHTS if long else ()
    types = [] if only else [[sys.executable, "-m", "mypy"]]
    if not only:
        _exit_on_failure(subprocess.call([sys.executable, "-m", "ruff", "check", "."], cwd=ROOT))
    if unit:
        codes = [subprocess.call(argv, cwd=ROOT) for argv in (*types, *halves)]
    else:
        codes = _together([*pytest, "tests/e2e", "--durations=40"], [*types, halves[0]], [halves[1]])
    found = [code for code in codes if code != NOTHING_COLLECTED]
    _exit_on_failure(next(filter(None, found), 0) if found else NOTHING_COLLECTED)


def _together(lab: list[str], *others: list[list[str]]) -> list[int]:
    """The exit codes. The lab's tests wait most of the time: the others run beside them, and are printed afterwards."""
    with ExitStack() as stack:
        outputs = [stack.enter_context(tempfile.TemporaryFile()) for _ in others]
        running = [
            subprocess.Popen(["nice", "-n", "19", "sh", "-c", " && ".join(map(shlex.join, argvs))], cwd=ROOT, stdout=output,
                             stderr=subprocess.STDOUT, start_new_session=True)
            for argvs, output in zip(others, outputs, strict=True)
        ]  # fmt: skip
        try:
            codes = [subprocess.call(lab, cwd=ROOT), *(process.wait() for process in running)]
        finally:
            for process in running:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        for output in outputs:
            output.seek(0)
            print(output.read().decode("utf-8", "replace"), flush=True)
    return codes


def _exit_on_failure(code: int) -> None:
    if code:
        raise Exit(code=code)
