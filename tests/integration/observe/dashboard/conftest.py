"""A fixture that serves the dashboard on loopback, from sample cluster state."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fabfile.observe.dashboard.app import DashboardApp
from fabfile.observe.dashboard.auth import Authenticator
from fabfile.observe.dashboard.collector import SharedState
from fabfile.observe.dashboard.command_runner import CommandRunner
from fabfile.observe.dashboard.model.state import DashboardState
from fabfile.observe.dashboard.server import open_listener, serve_in_background
from tests.support.dashboard_client import DashboardClient
from tests.support.samples.dashboard import six_hosts

DRILLS = ("kill-primary", "kill-service")


class RunningDashboard(DashboardClient):
    """A dashboard, and a client for it.

    Attributes:
        refreshes: The times at which the page requested a refresh.
        stop: Stops the server.
    """

    def __init__(self, state: SharedState, auth: Authenticator, runner: CommandRunner | None, reports: Path) -> None:
        super().__init__(auth.link)
        self.state, self.auth, self.runner, self.base_path = state, auth, runner, auth.base_path
        self.refreshes: list[float] = []
        self.app = DashboardApp(
            state,
            auth,
            runner,
            lambda kind, name: iter([[f"{kind} {name}"], ["more"]]),
            lambda: self.refreshes.append(time.time()),
            reports,
            DRILLS,
        )
        self.stop: Callable[[], object] = lambda: None


@pytest.fixture
def run_dashboard(tmp_path: Path) -> Iterator[Callable[..., RunningDashboard]]:
    """Yield a function that starts a dashboard. Its actions run `program`; without one, it is read-only."""
    started: list[RunningDashboard] = []

    def start(initial: DashboardState | None = None, program: list[str] | None = None) -> RunningDashboard:
        listener = open_listener(0)
        state = SharedState(initial or six_hosts(time.time()))
        runner = CommandRunner(program, "inv", (), lambda: state.update(lambda current: current)) if program else None
        dashboard = RunningDashboard(state, Authenticator(listener.getsockname()[1]), runner, tmp_path)
        server = serve_in_background(dashboard.app, listener)
        server.__enter__()
        dashboard.stop = lambda: server.__exit__(None, None, None)
        started.append(dashboard)
        return dashboard

    yield start
    for dashboard in started:
        dashboard.stop()
        if dashboard.runner:
            dashboard.runner.shut_down()
