"""Unit tests start no server and wait for no clock. One that tries to fails, and belongs in tests/integration."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Generator
from typing import Any

import pytest

from tests.support.cli_fixtures import _unreachable_managers, run_cli

__all__ = ["_unreachable_managers", "run_cli"]

_ALLOWED_PROGRAMS = ("git", "ssh", "lint-imports")  # they only read or write files; `ssh -G` prints its configuration
_running = threading.local()  # in the test's own thread, because one that an integration test has left may still sleep


def _refuse(action: str) -> None:
    if getattr(_running, "is_unit_test", False):
        pytest.fail(f"a unit test must not {action}; move it to tests/integration")


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "socket.bind" and sys._getframe(1).f_code.co_name != "_has_ipv6":  # urllib3 tries that when it is imported
        _refuse("listen on a socket")
    elif event == "subprocess.Popen" and (program := os.path.basename(os.fsdecode(arguments[0]))) not in _ALLOWED_PROGRAMS:
        _refuse(f"run {program}")
    elif event == "time.sleep" and arguments[0] > 0 and sys._getframe(1).f_globals["__name__"] != "subprocess":
        _refuse("sleep")  # subprocess may, because it polls a program with a timeout


sys.addaudithook(_audit)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    _running.is_unit_test = True
    try:
        return (yield)
    finally:
        _running.is_unit_test = False


pytest_runtest_setup = pytest_runtest_call
