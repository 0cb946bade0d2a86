"""The modules share one set of nodes: the first one observes the first deploy, and the last one removes a worker."""

from __future__ import annotations

import pytest

from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab


@pytest.fixture(scope="package")
def fresh_lab(baseline: Baseline) -> Lab:
    """Hosts that are new for the first module. Each module deploys what it needs."""
    return baseline.new_nodes()
