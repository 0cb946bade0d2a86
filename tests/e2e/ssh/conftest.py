"""The SSH tests need no cluster, so they share one set of new nodes."""

from __future__ import annotations

import pytest

from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab


@pytest.fixture(scope="package")
def bare_lab(baseline: Baseline) -> Lab:
    """Like `fresh_lab`, but shared by all modules of this directory."""
    return baseline.new_nodes()
