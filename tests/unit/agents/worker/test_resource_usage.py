"""Test measuring CPU time through Docker's API and /proc where systemd does not measure it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nexus_agents.protocol.spec import Replicas, ServiceSpec
from nexus_agents.worker.resource_usage import CpuMeter, CpuTotals, ProcessTimes, unit_processes
from tests.support.messages import make_spec

TICK = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
UNIT = "nexus-svc-hello.service"


def spec(cpu: int | None, image: str | None = None) -> ServiceSpec:
    return make_spec(image=image, replicas=Replicas(max=3, cpu=cpu))


def write_proc_entry(root: Path, pid: int, cgroup: str, times: str, name: str = "(sh)") -> None:
    directory = root / str(pid)
    directory.mkdir()
    (directory / "cgroup").write_text(cgroup)
    (directory / "stat").write_text(f"{pid} {name} S 1 1 1 0 -1 4194560 1 0 0 0 {times} 20 0 1 0 100 0 0\n")


@pytest.mark.parametrize(
    "cgroup",
    [
        f"0::/system.slice/{UNIT}\n",
        f"3:cpuset:/\n2:cpuacct:/\n1:name=systemd:/system.slice/{UNIT}\n0::/system.slice/{UNIT}\n",
    ],
)
def test_unit_processes_are_found_by_cgroup(tmp_path: Path, cgroup: str) -> None:
    """Times include exited children. A process name may contain spaces and parentheses."""
    write_proc_entry(tmp_path, 10, cgroup, "100 20 3 1")
    write_proc_entry(tmp_path, 11, cgroup, "7 0 0 0", "(a) b (c)")
    write_proc_entry(tmp_path, 12, "0::/system.slice/consul.service\n", "5000 0 0 0")
    (tmp_path / "13").mkdir()  # a process that has just exited
    write_proc_entry(tmp_path, 14, cgroup, "")
    (tmp_path / "14" / "stat").write_text("")
    (tmp_path / "uptime").write_text("1 1\n")
    assert unit_processes(tmp_path) == {
        (10, 100): ProcessTimes(UNIT, 120 * TICK, 4 * TICK),
        (11, 100): ProcessTimes(UNIT, 7 * TICK, 0),
    }


def test_cpu_total_includes_exited_processes_exactly_once() -> None:
    """The total never decreases, whether or not a process was reaped by its parent or was sampled before."""
    totals = CpuTotals()
    parent, child = (1, 10), (2, 20)
    assert totals.update({parent: ProcessTimes("u", 100, 0)}) == {"u": 100}
    assert totals.update({parent: ProcessTimes("u", 100, 0), child: ProcessTimes("u", 50, 0)}) == {"u": 150}
    assert totals.update({parent: ProcessTimes("u", 101, 60)}) == {"u": 161}  # it used 10 more, and was waited for
    assert totals.update({parent: ProcessTimes("u", 101, 60), (3, 30): ProcessTimes("u", 40, 0)}) == {"u": 201}
    assert totals.update({parent: ProcessTimes("u", 102, 60)}) == {"u": 202}  # its parent did not wait for it
    assert totals.update({parent: ProcessTimes("u", 102, 90)}) == {"u": 232}  # a child between two updates
    assert totals.update({(2, 99): ProcessTimes("u", 5, 0)}) == {"u": 237}  # the same pid, another process
    assert totals.update({}) == {}
    assert totals.update({parent: ProcessTimes("u", 3, 0), (7, 7): ProcessTimes("v", 1, 0)}) == {"u": 3, "v": 1}


def test_meter_targets_autoscaled_services_systemd_cannot_measure() -> None:
    """Containers are always measured, because systemd sees only the Docker client."""
    meter = CpuMeter()
    specs = {"a": spec(50), "b": spec(50), "boxed": spec(50, "x:1"), "c": spec(None), "d": spec(None, "y:1")}
    specs["new"] = spec(50)  # not yet listed by systemd
    meter.set_targets(specs, {"a": 7, "b": -1, "boxed": 7, "c": -1, "d": -1})
    assert meter._targets == {"b": False, "boxed": True}
