"""Decide whether a host's disks, certificates and snapshots need attention. Alerts and `doctor` share these rules."""

from __future__ import annotations

from collections.abc import Mapping

DISK_PERCENT = 85  # the default of the alert rule `disk`
DISK_CRITICAL_PERCENT = 95
CERTIFICATE_SECONDS = 14 * 86400  # the default of the alert rule `certificate`
_MAX_MISSED_SNAPSHOTS = 3
# Caddy renews a certificate when a third of its lifetime remains. If only a sixth remains, renewal is failing.
_RENEWAL_OVERDUE_DIVISOR = 6

# `alerts.rules` from hosts.yml with defaults applied: rule -> threshold in seconds or percent. Absent rules are disabled.
Rules = Mapping[str, float]


def default_host_rules(snapshot_interval: float) -> dict[str, float]:
    """Return the default thresholds of this module's rules. `snapshot_interval` is in seconds."""
    return {"disk": DISK_PERCENT, "certificate": CERTIFICATE_SECONDS, "snapshot": _MAX_MISSED_SNAPSHOTS * snapshot_interval}


def percent_used(used: int, free: int) -> int:
    """Return the share of space or inodes that is used, rounded up as in `df`."""
    return -(-100 * used // (used + free)) if used + free > 0 else 0


def is_disk_low(percent: float, rules: Rules) -> bool:
    """Return whether a disk with this `percent_used` is short of space or inodes."""
    return "disk" in rules and percent > rules["disk"]


def is_disk_critical(percent: float) -> bool:
    """Return whether a disk that is low is also about to become full."""
    return percent >= DISK_CRITICAL_PERCENT


def is_expiring(remaining: float, rules: Rules) -> bool:
    """Return whether a certificate that an operator renews is due, with `remaining` seconds until its expiry."""
    return "certificate" in rules and remaining < rules["certificate"]


def is_renewal_overdue(remaining: float, lifetime: float, rules: Rules) -> bool:
    """Return whether Caddy has failed to renew a certificate. Both times are in seconds."""
    return is_expiring(remaining, rules) and remaining < lifetime / _RENEWAL_OVERDUE_DIVISOR


def is_snapshot_overdue(age: float, rules: Rules) -> bool:
    """Return whether a manager's latest snapshot, taken `age` seconds ago, is too old."""
    return "snapshot" in rules and age > rules["snapshot"]
