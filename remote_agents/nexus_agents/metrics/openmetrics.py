"""The exported metric families and their OpenMetrics text format.

Names follow the OpenMetrics conventions: a name ends with its unit, and a counter's samples end with `_total`. This
module also converts the metrics of Consul and Caddy to that format.

https://github.com/prometheus/OpenMetrics/blob/main/specification/OpenMetrics.md
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

CONTENT_TYPE = "application/openmetrics-text; version=1.0.0; charset=utf-8"
EOF_MARKER = "# EOF\n"
_INVALID_NAME_CHARS = re.compile(r"[^a-zA-Z0-9_]")
_METADATA_LINE = re.compile(r"# (HELP|TYPE) (\S+) (.*)")

Kind = Literal["gauge", "counter", "summary", "histogram", "info"]


class Family(NamedTuple):
    """The metadata of a metric family.

    Attributes:
        help: A one-line description.
        unit: The unit that the name ends with, or "".
        labels: The label names of each sample.
    """

    kind: Kind
    help: str
    unit: str = ""
    labels: tuple[str, ...] = ()


_DEVICE, _MOUNT, _SERVICE = ("device",), ("mountpoint",), ("service", "app")
_INSTANCE = ("service", "app", "slot")
_STANDBY = ("app", "active", "standby")
_VOLUME, _REPOSITORY = ("volume",), ("volume", "destination")

FAMILIES: Mapping[str, Family] = {
    "nexus_host": Family("info", "Host name from hosts.yml and agent version.", "", ("host", "version")),
    "nexus_host_boot_time_seconds": Family("gauge", "Host boot time as a Unix timestamp.", "seconds"),
    "nexus_host_cpus": Family("gauge", "Number of CPUs."),
    "nexus_host_cpu_seconds": Family("counter", "Total time of all CPUs, by mode.", "seconds", ("mode",)),
    "nexus_host_load1": Family("gauge", "1-minute load average."),
    "nexus_host_load5": Family("gauge", "5-minute load average."),
    "nexus_host_load15": Family("gauge", "15-minute load average."),
    "nexus_host_memory_size_bytes": Family("gauge", "Total memory.", "bytes"),
    "nexus_host_memory_available_bytes": Family("gauge", "Memory available to new processes.", "bytes"),
    "nexus_host_swap_size_bytes": Family("gauge", "Total swap space.", "bytes"),
    "nexus_host_swap_free_bytes": Family("gauge", "Free swap space.", "bytes"),
    "nexus_host_filesystem_size_bytes": Family("gauge", "File system size.", "bytes", _MOUNT),
    "nexus_host_filesystem_available_bytes": Family("gauge", "Space available to non-root users.", "bytes", _MOUNT),
    "nexus_host_filesystem_inodes": Family("gauge", "Total inodes of the file system.", "", _MOUNT),
    "nexus_host_filesystem_inodes_free": Family("gauge", "Free inodes of the file system.", "", _MOUNT),
    "nexus_host_disk_read_bytes": Family("counter", "Bytes read from the disk.", "bytes", _DEVICE),
    "nexus_host_disk_written_bytes": Family("counter", "Bytes written to the disk.", "bytes", _DEVICE),
    "nexus_host_disk_busy_seconds": Family("counter", "Time the disk spent doing I/O.", "seconds", _DEVICE),
    "nexus_host_network_received_bytes": Family("counter", "Bytes received by the interface.", "bytes", _DEVICE),
    "nexus_host_network_sent_bytes": Family("counter", "Bytes sent by the interface.", "bytes", _DEVICE),
    "nexus_host_network_errors": Family("counter", "Receive and transmit errors of the interface.", "", _DEVICE),
    "nexus_host_clock_synchronized": Family("gauge", "1 if the clock is synchronized with a time server."),
    "nexus_host_clock_offset_seconds": Family("gauge", "Clock offset as estimated by the kernel.", "seconds"),
    "nexus_agent_up": Family("gauge", "1 if the agent exported statistics within the last minute.", "", ("agent",)),
    "nexus_service_up": Family("gauge", "1 if the instance is running and healthy.", "", _INSTANCE),
    "nexus_service_restarts": Family("counter", "Restarts of the instance by systemd.", "", _INSTANCE),
    "nexus_service_cpu_seconds": Family("counter", "CPU time used by the instance.", "seconds", _INSTANCE),
    "nexus_service_memory_bytes": Family("gauge", "Memory used by the instance, excluding cache.", "bytes", _INSTANCE),
    "nexus_service_check_duration_seconds": Family("gauge", "Latest health check response time.", "seconds", _INSTANCE),
    "nexus_orchestrator_primary": Family("gauge", "1 if this manager is the primary."),
    "nexus_orchestrator_epoch": Family("gauge", "Epoch of the primary, which increases with each failover."),
    "nexus_orchestrator_cycle_duration_seconds": Family("summary", "Duration of cycles run as the primary.", "seconds"),
    "nexus_orchestrator_placements": Family("gauge", "Services that the primary has placed on the worker.", "", ("worker",)),
    "nexus_balancer_requests": Family("counter", "Requests by service and status class.", "", (*_SERVICE, "code")),
    "nexus_balancer_request_duration_seconds": Family("histogram", "Request duration by service.", "seconds", _SERVICE),
    "nexus_standby_healthy": Family(
        "gauge", "0 if an application's standby is missing or behind, or its image is almost full.", "", _STANDBY
    ),
    "nexus_standby_age_seconds": Family("gauge", "Age of the standby's copy, if it has one.", "seconds", _STANDBY),
    "nexus_backup_healthy": Family(
        "gauge", "0 if the backup has failed or is overdue. A continuous backup has the volume `_wal-NAME`.", "", _REPOSITORY
    ),
    "nexus_backup_last_success_timestamp_seconds": Family(
        "gauge", "Unix time of the last good backup, or 0.", "seconds", _REPOSITORY
    ),
    "nexus_backup_size_bytes": Family("gauge", "Uncompressed size of the last good backup.", "bytes", _REPOSITORY),
    "nexus_backup_drill_healthy": Family("gauge", "0 if a scheduled restore drill has failed or is overdue.", "", _VOLUME),
    "nexus_backup_drill_last_success_timestamp_seconds": Family(
        "gauge", "Unix time of the last proven restore, or 0.", "seconds", _VOLUME
    ),
    "nexus_backup_drill_duration_seconds": Family("gauge", "Duration of the last proven restore.", "seconds", _VOLUME),
}
SUFFIXES: Mapping[Kind, tuple[str, ...]] = {
    "gauge": ("",),
    "counter": ("_total",),
    "summary": ("_count", "_sum"),
    "histogram": ("_bucket", "_count", "_sum"),
    "info": ("_info",),
}


class Sample(NamedTuple):
    """One value of a family in `FAMILIES`. `suffix` is required if the family's type has more than one."""

    family: str
    value: float
    labels: Mapping[str, str] = {}
    suffix: str = ""


def render(samples: Iterable[Sample]) -> str:
    """Render samples grouped by family, in the order of `FAMILIES`, without `EOF_MARKER`."""
    grouped: dict[str, list[Sample]] = {}
    for sample in samples:
        grouped.setdefault(sample.family, []).append(sample)
    lines = []
    for name, family in FAMILIES.items():
        if name not in grouped:
            continue
        lines.append(f"# TYPE {name} {family.kind}")
        if family.unit:
            lines.append(f"# UNIT {name} {family.unit}")
        lines.append(f"# HELP {name} {family.help}")
        for sample in grouped[name]:
            lines.append(_format_sample(name + (sample.suffix or SUFFIXES[family.kind][0]), sample.labels, sample.value))
    return "".join(f"{line}\n" for line in lines)


def _format_sample(name: str, labels: Mapping[str, str], value: float) -> str:
    pairs = ",".join(f'{key}="{_escape_label(text)}"' for key, text in labels.items())
    return f"{name}{{{pairs}}} {_format_number(value)}" if pairs else f"{name} {_format_number(value)}"


def _escape_label(text: str) -> str:
    plain = str(text).encode("utf-8", "replace").decode()  # a mount point's name can contain arbitrary bytes
    return plain.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')


def _format_number(value: float) -> str:
    return str(int(value)) if float(value).is_integer() and abs(value) < 1e15 else repr(float(value))


def convert_caddy_metrics(text: str) -> str:
    """Convert Caddy's metrics from the Prometheus text format, dropping those of the Go runtime and the process.

    In that format a counter's family name includes `_total`. A counter without that suffix is invalid in OpenMetrics, so
    its type becomes `unknown`.
    """
    lines = []
    for line in text.splitlines():
        if meta := _METADATA_LINE.fullmatch(line):
            keyword, name, rest = meta.groups()
            is_counter = name.endswith("_total")
            if keyword == "TYPE" and rest in ("counter", "untyped") and not (rest == "counter" and is_counter):
                rest = "unknown"
            if name.startswith("caddy_"):
                lines.append(f"# {keyword} {name.removesuffix('_total')} {rest}")
        elif line.startswith("caddy_"):
            lines.append(line)
    return "".join(f"{line}\n" for line in lines)


def convert_consul_metrics(metrics: Mapping[str, Any]) -> str:
    """Convert a response of `/v1/agent/metrics`.

    Consul aggregates counters and timers over the last 10 seconds, so they become gauges too. Their `of` label is
    "count", "mean" or "max". Times are in milliseconds.
    """
    grouped: dict[str, list[str]] = {}
    for name, labels, value in _consul_samples(metrics):
        grouped.setdefault(name, []).append(_format_sample(name, labels, value))
    return "".join(
        f"# TYPE {name} gauge\n" + "".join(f"{line}\n" for line in dict.fromkeys(grouped[name])) for name in sorted(grouped)
    )


def _consul_samples(metrics: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, str], float]]:
    for gauge in metrics.get("Gauges") or ():
        yield _sanitize_name(gauge["Name"]), _consul_labels(gauge), gauge["Value"]
    for kind in ("Counters", "Samples"):
        for metric in metrics.get(kind) or ():
            for statistic in ("Count",) if kind == "Counters" else ("Count", "Mean", "Max"):
                yield _sanitize_name(metric["Name"]), {**_consul_labels(metric), "of": statistic.lower()}, metric[statistic]


def _consul_labels(metric: Mapping[str, Any]) -> dict[str, str]:
    return {_sanitize_name(key): str(value) for key, value in sorted((metric.get("Labels") or {}).items())}


def _sanitize_name(text: str) -> str:
    return _INVALID_NAME_CHARS.sub("_", text)
