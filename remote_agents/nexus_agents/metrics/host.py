"""Read host metrics from /proc, the file systems and the kernel clock.

This module only reads, and runs no subprocesses.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ..common.mounts import PATH_ERROR_HANDLER, decode_mount_point
from .openmetrics import Sample

_ADJTIMEX = getattr(ctypes.CDLL(None), "adjtimex", None)  # None if the C library lacks it
_STA_UNSYNC, _STA_NANO = 0x40, 0x2000  # see adjtimex(2)
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_CPU_MODES = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal")  # proc(5), /proc/stat
_MEMINFO_FIELDS = {
    "MemTotal": "memory_size",
    "MemAvailable": "memory_available",
    "SwapTotal": "swap_size",
    "SwapFree": "swap_free",
}
_SECTOR_SIZE = 512  # bytes; /proc/diskstats uses this unit for every device
# Container interfaces are skipped, because their traffic is counted again where it leaves the host.
_VIRTUAL_INTERFACES = ("veth", "docker", "br-", "virbr", "cni", "ifb", "dummy")


class ClockState(NamedTuple):
    """Whether the kernel clock is synchronized with a time server, and its offset in seconds."""

    synchronized: bool
    offset: float


class _Timex(ctypes.Structure):
    """The leading fields of `struct timex`, plus padding for the rest that the kernel writes."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("rest", ctypes.c_char * 256),
    )


def clock_state() -> ClockState | None:
    """Return the state of the kernel clock, or None if it cannot be read."""
    state = _Timex()  # modes=0 makes the call read-only
    if _ADJTIMEX is None or _ADJTIMEX(ctypes.byref(state)) < 0:
        return None
    unit = 1e9 if state.status & _STA_NANO else 1e6
    return ClockState(not state.status & _STA_UNSYNC, state.offset / unit)


def host_samples(root: Path = Path("/")) -> Iterator[Sample]:
    """Yield the host's metrics. Unreadable sources are skipped, because some do not exist in a container."""
    for read in (_cpu_samples, _load_samples, _memory_samples, _filesystem_samples, _disk_samples, _network_samples):
        with contextlib.suppress(OSError, ValueError, IndexError):
            yield from list(read(root))
    if state := clock_state():
        yield Sample("nexus_host_clock_synchronized", state.synchronized)
        if state.synchronized:  # otherwise the offset is unknown
            yield Sample("nexus_host_clock_offset_seconds", state.offset)


def _cpu_samples(root: Path) -> Iterator[Sample]:
    count = 0
    for line in (root / "proc/stat").read_text().splitlines():
        key, *values = line.split()
        if key == "cpu":
            for mode, ticks in zip(_CPU_MODES, values, strict=False):
                yield Sample("nexus_host_cpu_seconds", int(ticks) / _TICKS_PER_SECOND, {"mode": mode})
        elif key.startswith("cpu"):
            count += 1
        elif key == "btime":
            yield Sample("nexus_host_boot_time_seconds", int(values[0]))
    yield Sample("nexus_host_cpus", count)


def _load_samples(root: Path) -> Iterator[Sample]:
    for minutes, value in zip((1, 5, 15), (root / "proc/loadavg").read_text().split(), strict=False):
        yield Sample(f"nexus_host_load{minutes}", float(value))


def _memory_samples(root: Path) -> Iterator[Sample]:
    for line in (root / "proc/meminfo").read_text().splitlines():
        key, _, value = line.partition(":")
        if key in _MEMINFO_FIELDS:
            yield Sample(f"nexus_host_{_MEMINFO_FIELDS[key]}_bytes", int(value.split()[0]) * 1024)


def _filesystem_samples(root: Path) -> Iterator[Sample]:
    for mount in parse_mount_points((root / "proc/self/mounts").read_text("utf-8", PATH_ERROR_HANDLER)):
        if not os.path.isdir(mount):  # containers also mount single files
            continue
        with contextlib.suppress(OSError):
            stats = os.statvfs(mount)
            labels = {"mountpoint": mount}
            yield Sample("nexus_host_filesystem_size_bytes", stats.f_blocks * stats.f_frsize, labels)
            yield Sample("nexus_host_filesystem_available_bytes", stats.f_bavail * stats.f_frsize, labels)
            if stats.f_files:  # btrfs has no inode limit
                yield Sample("nexus_host_filesystem_inodes", stats.f_files, labels)
                yield Sample("nexus_host_filesystem_inodes_free", stats.f_favail, labels)


def parse_mount_points(table: str) -> list[str]:
    """Return one mount point for each local disk in the text of /proc/self/mounts.

    The agent's sandbox mounts parts of a disk again, so the shortest path is used. Network file systems are skipped,
    because they can hang.
    """
    mount_points: dict[str, str] = {}
    for line in table.split("\n")[:-1]:
        source, target, fs_type, *_ = line.split(" ")
        if target != "/" and not source.startswith("/dev/") and fs_type != "zfs":
            continue
        path = decode_mount_point(target)
        if fs_type not in ("squashfs", "iso9660") and len(path) < len(mount_points.get(source, path + "/")):
            mount_points[source] = path
    return sorted(mount_points.values())


def _disk_samples(root: Path) -> Iterator[Sample]:
    """Yield the I/O counters of physical disks only. Partitions and virtual devices would count the same I/O twice."""
    for line in (root / "proc/diskstats").read_text().splitlines():
        name, *values = line.split()[2:]
        if (root / "sys/block" / name / "device").exists():
            device = {"device": name}
            yield Sample("nexus_host_disk_read_bytes", int(values[2]) * _SECTOR_SIZE, device)
            yield Sample("nexus_host_disk_written_bytes", int(values[6]) * _SECTOR_SIZE, device)
            yield Sample("nexus_host_disk_busy_seconds", int(values[9]) / 1000, device)


def _network_samples(root: Path) -> Iterator[Sample]:
    for line in (root / "proc/net/dev").read_text().splitlines()[2:]:
        name, _, rest = line.partition(":")
        device, values = {"device": name.strip()}, [int(value) for value in rest.split()]
        if device["device"] != "lo" and not device["device"].startswith(_VIRTUAL_INTERFACES):
            yield Sample("nexus_host_network_received_bytes", values[0], device)
            yield Sample("nexus_host_network_sent_bytes", values[8], device)
            yield Sample("nexus_host_network_errors", values[2] + values[10], device)
