"""Schedules of faults for standby volumes that random runs reach only rarely."""

from __future__ import annotations

import pytest

from .faults import Fault
from .services import FITTING
from .simulation import run


@pytest.mark.slow
def test_takeover_reports_its_whole_loss_after_a_delayed_lease_request() -> None:
    faults = [Fault(20, "partition-from-workers", "w1", 4), Fault(24.9, "power-off-worker", "w1", 40)]
    assert run(0, faults, pairs=FITTING).violations == []
