"""The `dashboard` command."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress

from invoke.context import Context

from ...chaos.faults.catalog import GAMEDAY_FAULTS
from ...common.errors import NexusError
from ...config.model.cluster import Cluster
from ...session.console import output
from ...session.console.command import command, self_argv
from ...session.console.output import print_message
from ...session.context import Session
from ..doctor.collect import OperatorFiles
from ..doctor.commands import load_doctor_inputs
from ..monitoring.metrics import read_host_metrics
from .app import DashboardApp
from .auth import Authenticator
from .collector import Collector, SharedState
from .command_runner import CommandRunner
from .logs import resolve_log_source, stream_log_lines
from .model.state import DashboardState
from .server import open_in_browser, open_listener, serve_in_background


@command(
    help={
        "port": "port on the loopback interface (default: 8600, or the next free one)",
        "read_only": "do not allow commands to be run from the page",
        "no_open": "print the link without opening a browser",
    }
)
def dashboard(
    c: Context, port: int = 0, read_only: bool = False, no_open: bool = False, inventory_: str = "", debug: bool = False
) -> None:
    """Serve a live dashboard of the cluster until Ctrl-C. It is reachable only from this machine."""
    cluster, files = load_doctor_inputs(inventory_)
    listener = open_listener(port)
    auth, state = Authenticator(listener.getsockname()[1]), SharedState(DashboardState(cluster))
    runner = (
        None
        if read_only
        else CommandRunner(
            self_argv(),
            output.program_name,
            ["--inventory", str(cluster.source)],
            lambda: state.update(lambda current: current),
        )
    )
    with Session(cluster) as session:
        collector = Collector(session, state, lambda: _reload_inputs(inventory_, cluster, files), read_host_metrics)
        app = DashboardApp(
            state,
            auth,
            runner,
            lambda kind, name: _stream_logs(session, state, kind, name),
            collector.refresh,
            cluster.state / "drills",
            tuple(GAMEDAY_FAULTS),
        )
        collector.start()
        with serve_in_background(app, listener):
            print(auth.link, flush=True)
            print_message(
                f"Dashboard for {cluster.name}. The link works in one browser on this machine. Press Ctrl-C to stop."
            )
            try:
                with nullcontext() if no_open else open_in_browser(auth.link):
                    _wait_for_interrupt()
            finally:
                collector.stop()
                if runner:
                    runner.shut_down()


def _reload_inputs(path: str, cluster: Cluster, previous: OperatorFiles) -> tuple[OperatorFiles, bool]:
    """Return the current operator files, and whether hosts.yml has changed since the dashboard started."""
    try:
        current, files = load_doctor_inputs(path)
    except NexusError:  # a file is probably being edited
        return previous, True
    return files, current != cluster


def _stream_logs(session: Session, state: SharedState, kind: str, name: str) -> Iterator[list[str]]:
    return stream_log_lines(*resolve_log_source(session, state.current.known_services, kind, name))


def _wait_for_interrupt() -> None:
    with suppress(KeyboardInterrupt):
        while True:
            time.sleep(3600)
    print_message("closed")
