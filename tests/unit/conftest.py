"""Make the `timings` fixture available to unit tests."""

from __future__ import annotations

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.import_plugin("tests.e2e.support.timings")  # only a top-level conftest may set pytest_plugins
