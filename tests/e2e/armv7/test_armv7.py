"""An emulated armv7 worker in an amd64 cluster."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.emulated_worker import ARMV7, check_detection_and_service, emulated_worker
from tests.e2e.support.lab import Lab


def test_armv7_worker_joins_and_runs_a_service(services_lab: Lab, tmp_path: Path) -> None:
    with emulated_worker(services_lab, tmp_path, ARMV7):
        check_detection_and_service(services_lab, ARMV7)
