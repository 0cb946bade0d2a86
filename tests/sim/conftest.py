"""Options of the simulation, and one line at the end on how much was simulated."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor

import pytest

from .many import Totals, interpreters

TOTALS = pytest.StashKey[Totals]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("simulation")
    group.addoption("--nights", type=float, default=60.0, metavar="SECONDS", help="how long to simulate (60)")
    group.addoption("--hours", type=float, default=None, help="simulate so many hours, however long that takes")
    group.addoption("--seed", type=int, default=None, help="replay the night of this seed and print its history")


@pytest.fixture(scope="session")
def totals(request: pytest.FixtureRequest) -> Totals:
    """What all nights of this run come to."""
    return request.config.stash.setdefault(TOTALS, Totals())


@pytest.fixture(scope="session")
def interpreter() -> Iterator[ProcessPoolExecutor]:
    """In which the same seed gives the same night, today and tomorrow."""
    with interpreters(1) as pool:
        yield pool


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (totals := config.stash.get(TOTALS, None)) is not None and totals.nights:
        terminalreporter.write_line(f"simulated: {totals}")
