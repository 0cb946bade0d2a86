"""Check that the failover benchmark, the source of the published figures, still runs."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.lab import Lab


def test_benchmark_reconnects_to_a_host_that_it_powered_off(services_lab: Lab, tmp_path: Path) -> None:
    report = tmp_path / "results.md"
    services_lab.inv_ok("bench.failover", "--only", "worker-off", "--runs", "1", "--report", str(report), "--yes")
    assert "worker host powered on" in report.read_text()
