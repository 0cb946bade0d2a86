"""Migration from release 0.2.0, which stored some reasons only as sentences.

No other module may read a sentence. Delete this one when upgrades from 0.2.0 are no longer supported.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from . import keys
from .drift import DAILY_CHECK_ONLY
from .hosts import Drain, DrainPurpose
from .monitoring import ConsulAccess, DriftReport
from .reports import InstanceReport, WaitReason, WorkerReport
from .routes import Route
from .volumes import VolumeHold


def drain_purpose(drain: Drain) -> DrainPurpose:
    """Return the command that requested the drain."""
    if drain.purpose:
        return drain.purpose
    if replacement_address(drain):
        return DrainPurpose.REPLACE
    if drain.reason == "it leaves the cluster":
        return DrainPurpose.REMOVE
    rolling = {"reboot": DrainPurpose.REBOOT, "update": DrainPurpose.UPDATE}
    return rolling.get(drain.reason.partition(":")[0], DrainPurpose.MANUAL)


def replacement_address(drain: Drain) -> str | None:
    """Return the new machine's address if `host.replace` requested the drain."""
    if drain.purpose or drain.replacement_address:
        return drain.replacement_address
    suffix = " takes its place"
    return drain.reason.removesuffix(suffix) if drain.reason.endswith(suffix) else None


def pull_progress(report: InstanceReport) -> tuple[int, int] | None:
    """Return the pulled and the total layers of an image pull, if known."""
    if report.total_layers > 0:
        return report.pulled_layers, report.total_layers
    match = re.search(r": ([0-9]+) of ([0-9]+) layers$", report.note)
    return (int(match[1]), int(match[2])) if match else None


def wait_reason(report: InstanceReport) -> WaitReason | None:
    """Return why an instance waits, if known."""
    return report.wait_reason or (WaitReason.VOLUME_IN_USE if report.note.startswith("waits until ") else None)


def hold_command(hold: VolumeHold) -> str:
    """Return the command that holds a volume, with its arguments. Empty if unknown."""
    match = re.match(r"(volume\.[^(]*) \(", hold.reason)
    return hold.command or (match[1] if match else "")


def consul_access(status_errno: int, status_text: str) -> ConsulAccess:
    """Return an agent's access to Consul from its unit's `StatusErrno` and `StatusText`."""
    if status_errno:
        return ConsulAccess.DENIED if status_errno == ConsulAccess.DENIED else ConsulAccess.FAILING
    if not status_text.startswith("cannot "):
        return ConsulAccess.OK
    denied = "ACL not found" in status_text or "Permission denied" in status_text
    return ConsulAccess.DENIED if denied else ConsulAccess.FAILING


def daily_check_only(report: DriftReport) -> tuple[str, ...]:
    """Return the differences that the operator's probe does not detect."""
    if len(report.kinds) == len(report.differences):
        return tuple(text for text, kind in zip(report.differences, report.kinds, strict=True) if kind in DAILY_CHECK_ONLY)
    pattern = r"is changed by|is masked|would not start at boot|^the (user|package) "
    return tuple(text for text in report.differences if re.search(pattern, text))


def with_catalog_checks(reports: Mapping[str, WorkerReport], checks: Iterable[Mapping[str, Any]]) -> dict[str, WorkerReport]:
    """Set `passing` in the reports of release 0.2.0, whose checks Consul runs. Only for a cluster without a network table.

    Args:
        reports: The reports by host.
        checks: The response of /v1/health/state/any.
    """
    passing: dict[tuple[str, str], bool] = {}
    for check in checks:
        key = (check["Node"], check.get("ServiceID", ""))
        passing[key] = passing.get(key, True) and check["Status"] == "passing"

    def complete(host: str, name: str, report: InstanceReport) -> InstanceReport:
        return replace(report, passing=passing.get((host, keys.instance_id(name)))) if report.passing is None else report

    return {
        host: replace(report, services={name: complete(host, name, entry) for name, entry in report.services.items()})
        for host, report in reports.items()
    }


def without_check_path(route: Route) -> Route:
    """Drop the key that only the load balancers of release 0.2.0 used, so that routes can be compared."""
    return replace(route, unknown_fields={key: value for key, value in route.unknown_fields.items() if key != "check_path"})
