"""Test the resource statistics of instances, from cgroup v1, cgroup v2, Docker or their processes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from nexus_agents.common import stats
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.monitoring import STATS_FILE, BalancerStats, InstanceStats
from nexus_agents.protocol.reports import InstanceState, JobRunReport, WorkerReport
from nexus_agents.protocol.spec import CheckKind, HealthCheck
from nexus_agents.worker import resource_usage
from nexus_agents.worker.resource_usage import ServiceStats, unit_usage
from tests.support.messages import make_instance_report, make_spec

UNIT = "nexus-svc-web.service"
V2 = {
    f"nexus.slice/{UNIT}/cpu.stat": "usage_usec 2500000\nuser_usec 1\nsystem_usec 2\n",
    f"nexus.slice/{UNIT}/memory.current": "5000\n",
    f"nexus.slice/{UNIT}/memory.stat": "anon 3000\ninactive_file 1000\n",
}
V1 = {
    f"cpuacct/nexus.slice/{UNIT}/cpuacct.usage": "2500000000\n",
    f"memory/nexus.slice/{UNIT}/memory.usage_in_bytes": "5000\n",
    f"memory/nexus.slice/{UNIT}/memory.stat": "cache 1\ntotal_inactive_file 1000\n",
}
NAMED_ONLY = {f"systemd/nexus.slice/{UNIT}/cgroup.procs": "1\n"}  # as in the lab: v1 with only the systemd hierarchy


@pytest.mark.parametrize(("files", "expected"), [(V2, (2.5, 4000)), (V1, (2.5, 4000)), (NAMED_ONLY, None)])
def test_unit_usage_is_read_from_cgroup(files: Mapping[str, str], expected: object, tmp_path: Path) -> None:
    for name, text in files.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    assert unit_usage(UNIT, tmp_path) == expected


def test_stats_include_services_but_not_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """They include the duration of the check. A container's usage comes from Docker."""
    monkeypatch.setattr(resource_usage, "container_usage", lambda _: (1_500_000_000, 77))
    monkeypatch.setattr(resource_usage, "unit_usage", lambda _: None)
    monkeypatch.setattr(resource_usage, "unit_processes", lambda: {})
    monkeypatch.setattr(resource_usage, "unit_memory", lambda: {UNIT: 9})
    services = {
        "web": make_instance_report(restarts=1),
        "box": make_instance_report(state=InstanceState.STARTING),
        "job": make_instance_report(state=InstanceState.ENDED, run=JobRunReport(id="1")),
        "old": make_instance_report(state=InstanceState.STOPPING),
    }
    check = HealthCheck(kind=CheckKind.HTTP, path="/health")
    specs = {
        "web": make_spec("web", port=8080, check=check, check_host="web.test"),
        "box": make_spec("box", image="x"),
        "job": make_spec("job", check=check).for_run("1"),
    }
    report, assignment = WorkerReport(services=services), Assignment(epoch=1, services=specs)
    result = ServiceStats(lambda: report, lambda: assignment, {"web": 0.25}.get).stats().services
    assert result == {
        "web": InstanceStats(up=True, restarts=1, memory_bytes=9, check_seconds=0.25),
        "box": InstanceStats(up=False, restarts=0, cpu_seconds=1.5, memory_bytes=77),
        "old": InstanceStats(up=False, restarts=0),
    }


def test_stats_file_is_world_readable_and_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd creates the directory with mode 0700, so the exporter changes it. Stale or invalid stats are ignored."""
    directory = tmp_path / "worker"
    directory.mkdir(mode=0o700)
    stats.StatsExporter(str(directory), lambda: BalancerStats(caddy="x")).write()
    assert (directory.stat().st_mode & 0o777, (directory / STATS_FILE).stat().st_mode & 0o777) == (0o755, 0o644)
    loaded = stats.read_stats(directory, BalancerStats)
    assert loaded is not None
    assert loaded.caddy == "x"
    monkeypatch.setattr(stats, "MAX_STATS_AGE", -1.0)
    assert stats.read_stats(directory, BalancerStats) is None
    (directory / STATS_FILE).write_text(json.dumps([]))
    assert stats.read_stats(directory, BalancerStats) is None
