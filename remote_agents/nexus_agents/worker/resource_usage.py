"""Measure the CPU and memory usage of instances.

`CpuUsage` and `CpuMeter` provide the CPU percentages for autoscaling. `ServiceStats` provides CPU time and memory for the
metrics agent. The numbers have three sources:

- The unit's cgroup (v1 or v2), read directly or through systemd.
- Docker, for containers. A container's unit contains only the Docker client.
- /proc, where the cgroup has no accounting. That is the case on some container hosts, for example when cgroup v1 mounts
  `cpu` and `cpuacct` separately.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from ..common.docker_api import DOCKER_SOCKET
from ..common.runtime import Thread, now, sleep
from ..common.unix_http import UnixConnection
from ..protocol.applications import DEFAULT_APP
from ..protocol.assignments import Assignment
from ..protocol.monitoring import InstanceStats, WorkerStats
from ..protocol.naming import SERVICES_SLICE, instance_id, unit_name
from ..protocol.reports import InstanceState, WorkerReport
from ..protocol.spec import ServiceSpec

MIN_SAMPLE_WINDOW = 5.0  # minimum seconds that a CPU percentage is averaged over
MEASURE_INTERVAL = 1.0  # seconds
DOCKER_TIMEOUT = 3.0  # seconds
CGROUP_ROOT = Path("/sys/fs/cgroup")
_NS_PER_TICK = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
_PAGE_SIZE = os.sysconf("SC_PAGE_SIZE")
_UNIT_CGROUP = re.compile(rf"/({re.escape(unit_name('*')).replace(re.escape('*'), '[^/]+')})$", re.MULTILINE)
Usage = tuple[float | None, int | None]  # CPU seconds and bytes of memory; None if unknown


class CpuUsage:
    """A converter from CPU time counters to percent of one core, averaged over the last few seconds."""

    def __init__(self) -> None:
        self._baselines: dict[str, tuple[float, int]] = {}  # service -> (time, CPU time) at the start of the window
        self._percents: dict[str, float] = {}

    def percents(self, cpu_times: Mapping[str, int], now: float) -> Mapping[str, float]:
        """Add a sample, and return the percentage of each service that has completed a window.

        Args:
            cpu_times: Each service's CPU time in ns since it started. A negative value means that it is not measured.
        """
        for name in self._baselines.keys() - cpu_times.keys():
            del self._baselines[name]
            self._percents.pop(name, None)
        for name, total in cpu_times.items():
            since, before = self._baselines.get(name, (now, -1))
            if total < 0:
                self._baselines.pop(name, None)
                self._percents.pop(name, None)
            elif before < 0 or total < before:  # new, or restarted
                self._baselines[name] = (now, total)
            elif now - since >= MIN_SAMPLE_WINDOW:
                self._percents[name] = round((total - before) / 1e7 / (now - since), 1)
                self._baselines[name] = (now, total)
        return dict(self._percents)


class CpuMeter(Thread):
    """The thread that measures the CPU usage that systemd cannot, so that a slow Docker never blocks the worker.

    Attributes:
        percents: Percent of one core, for each service that could be measured.
    """

    def __init__(self) -> None:
        super().__init__(name="meter", daemon=True)
        self._targets: Mapping[str, bool] = {}  # service -> whether it is a container
        self._totals = CpuTotals()
        self.percents: Mapping[str, float] = {}

    def set_targets(self, specs: Mapping[str, ServiceSpec], cpu_times: Mapping[str, int]) -> None:
        """Select the services that scale on CPU and that systemd cannot measure.

        Args:
            cpu_times: systemd's CPU times, with -1 for a unit that it does not measure.
        """
        self._targets = {
            name: spec.image is not None
            for name, spec in specs.items()
            if spec.replicas.cpu is not None and (spec.image is not None or cpu_times.get(name, 0) < 0)
        }

    def run(self) -> None:
        usage = CpuUsage()
        while True:
            self.percents = usage.percents(self._measure(self._targets), now())
            sleep(MEASURE_INTERVAL)

    def _measure(self, targets: Mapping[str, bool]) -> dict[str, int]:
        """Return each service's CPU time in ns, or -1 if it is unknown."""
        units = {} if all(targets.values()) else self._totals.update(unit_processes())
        return {
            name: container_cpu_time(instance_id(name)) if is_container else units.get(unit_name(name), -1)
            for name, is_container in targets.items()
        }


class ProcessTimes(NamedTuple):
    """The CPU time of a process in ns. `children` is the time of the exited children that it has waited for."""

    unit: str
    own: int
    children: int


Processes = Mapping[tuple[int, int], ProcessTimes]  # by (PID, start time), because PIDs are reused


class CpuTotals:
    """The total CPU time of each unit, accumulated from samples of its processes.

    When a process exits, its time disappears from /proc unless its parent waits for it. In that case the parent's
    `children` includes time that was already counted, and only the remainder is added.
    """

    def __init__(self) -> None:
        self._previous: Processes = {}
        self._totals: dict[str, int] = {}

    def update(self, processes: Processes) -> dict[str, int]:
        """Add a sample, and return the total in ns of each unit that has processes. It never decreases while it has any."""
        own_deltas: dict[str, int] = {}
        child_deltas: dict[str, int] = {}
        for key, process in processes.items():
            before = self._previous.get(key, ProcessTimes(process.unit, 0, 0))
            own_deltas[process.unit] = own_deltas.get(process.unit, 0) + process.own - before.own
            child_deltas[process.unit] = child_deltas.get(process.unit, 0) + process.children - before.children
        for key, process in self._previous.items():
            if key not in processes and process.unit in child_deltas:
                child_deltas[process.unit] -= process.own + process.children
        self._totals = {u: self._totals.get(u, 0) + delta + max(0, child_deltas[u]) for u, delta in own_deltas.items()}
        self._previous = processes
        return dict(self._totals)


def unit_processes(root: Path = Path("/proc")) -> Processes:
    """Return the CPU times of all processes in managed units.

    See proc(5): `stat` has utime to cstime and starttime in clock ticks. The path in `cgroup` ends with the unit name in
    both cgroup v1 and v2.
    """
    processes = {}
    for directory in root.iterdir():
        if directory.name.isdecimal():
            with contextlib.suppress(OSError, ValueError):  # the process has just exited
                if unit := _UNIT_CGROUP.search((directory / "cgroup").read_text()):
                    fields = (directory / "stat").read_text().rpartition(")")[2].split()
                    user, system, children_user, children_system = (int(ticks) * _NS_PER_TICK for ticks in fields[11:15])
                    key = int(directory.name), int(fields[19])
                    processes[key] = ProcessTimes(unit[1], user + system, children_user + children_system)
    return processes


def unit_memory(root: Path = Path("/proc")) -> dict[str, int]:
    """Return the resident memory of each managed unit in bytes. Shared pages are counted once per process."""
    memory: dict[str, int] = {}
    for directory in root.iterdir():
        if directory.name.isdecimal():
            with contextlib.suppress(OSError, ValueError):  # the process has just exited
                if unit := _UNIT_CGROUP.search((directory / "cgroup").read_text()):
                    pages = int((directory / "statm").read_text().split()[1])
                    memory[unit[1]] = memory.get(unit[1], 0) + pages * _PAGE_SIZE
    return memory


def container_cpu_time(name: str, socket: str = DOCKER_SOCKET) -> int:
    """Return the container's CPU time in ns, or -1 if Docker does not report it."""
    return container_usage(name, socket)[0]


def container_usage(name: str, socket: str = DOCKER_SOCKET) -> tuple[int, int]:
    """Return CPU time in ns and memory in bytes without the page cache, as `docker stats` does. Each is -1 if unknown.

    Requires API 1.41 (Docker 20.10) or later. cgroup v1 and v2 use different names for the cache.
    """
    connection = UnixConnection(socket, DOCKER_TIMEOUT)
    try:
        connection.request("GET", f"/containers/{name}/stats?stream=false&one-shot=true")
        stats = json.loads(connection.getresponse().read())
        cpu_time = int(stats["cpu_stats"]["cpu_usage"]["total_usage"])
        memory = stats.get("memory_stats") or {}
        details = memory.get("stats") or {}
        cached = details.get("total_inactive_file", details.get("inactive_file", 0))
        return cpu_time, max(int(memory["usage"]) - int(cached), 0) if "usage" in memory else -1
    except (OSError, http.client.HTTPException, ValueError, LookupError, TypeError, AttributeError):
        return -1, -1
    finally:
        connection.close()


class ServiceStats:
    """The source of the worker's stats export. `stats` is called every few seconds from a single thread.

    Args:
        report: Returns the worker's latest report.
        assignments: Returns the worker's latest assignments.
        check_duration: Returns the seconds that an instance's last check took, if that is known.
    """

    def __init__(
        self,
        report: Callable[[], WorkerReport | None],
        assignments: Callable[[], Assignment | None],
        check_duration: Callable[[str], float | None],
    ) -> None:
        self._report, self._assignments, self._check_duration = report, assignments, check_duration
        self._totals = CpuTotals()
        self._cpu_usage = CpuUsage()
        self._apps: dict[str, str] = {}  # by instance, because one that is stopping has no spec

    def stats(self) -> WorkerStats:
        """Return the state and resource usage of every instance except job runs."""
        assignments, report = self._assignments(), self._report() or WorkerReport()
        specs = assignments.services if assignments else {}
        services = {
            n: instance
            for n, instance in report.services.items()
            if not (specs[n].is_job_run if n in specs else instance.run)
        }
        usages = {
            n: _container_service_usage(n) if n in specs and specs[n].image else unit_usage(unit_name(n)) for n in services
        }
        if unmeasured := [name for name, usage in usages.items() if usage is None]:
            usages |= self._usage_from_processes(unmeasured)
        self._apps = {n: specs[n].app if n in specs else self._apps.get(n, DEFAULT_APP) for n in services}
        cpu_times = {name: int(usage[0] * 1e9) for name, usage in usages.items() if usage and usage[0] is not None}
        instances, percents = {}, self._cpu_usage.percents(cpu_times, now())
        for name, instance in services.items():
            cpu, memory = usages[name] or (None, None)
            instances[name] = InstanceStats(
                up=instance.state is InstanceState.RUNNING,
                restarts=instance.restarts,
                cpu_seconds=cpu,
                cpu_percent=percents.get(name),
                memory_bytes=memory,
                check_seconds=self._check_duration(name),
                app=self._apps[name],
            )
        return WorkerStats(services=instances)

    def _usage_from_processes(self, names: list[str]) -> dict[str, Usage]:
        cpu_times, memory = self._totals.update(unit_processes()), unit_memory()
        usages: dict[str, Usage] = {}
        for name in names:
            cpu_time = cpu_times.get(unit_name(name))
            usages[name] = (cpu_time and cpu_time / 1e9, memory.get(unit_name(name)))
        return usages


def unit_usage(unit: str, root: Path = CGROUP_ROOT) -> Usage | None:
    """Read a unit's usage from its cgroup (v2, then v1). Return None if the cgroup has no accounting."""
    path = f"{SERVICES_SLICE}/{unit}"
    with contextlib.suppress(OSError, ValueError, KeyError):
        group = root / path
        cpu = _read_stat_file(group / "cpu.stat")["usage_usec"] / 1e6
        return cpu, _read_int(group / "memory.current") - _read_stat_file(group / "memory.stat")["inactive_file"]
    with contextlib.suppress(OSError, ValueError, KeyError):
        cpu = _read_int(root / "cpuacct" / path / "cpuacct.usage") / 1e9
        group = root / "memory" / path
        return cpu, _read_int(group / "memory.usage_in_bytes") - _read_stat_file(group / "memory.stat")[
            "total_inactive_file"
        ]
    return None


def _read_int(path: Path) -> int:
    return int(path.read_text())


def _read_stat_file(path: Path) -> dict[str, int]:
    return {key: int(value) for key, value in (line.split() for line in path.read_text().splitlines())}


def _container_service_usage(name: str) -> Usage:
    """Query Docker, because the unit contains only the Docker client."""
    cpu_time, memory = container_usage(instance_id(name))
    return (None if cpu_time < 0 else cpu_time / 1e9), (None if memory < 0 else memory)
