"""Check that a change of Consul's version is allowed.

Consul's documentation allows an upgrade of at most two minor versions at a time. The steps that it documents separately
(1.8 to 1.10, and 1.21 to 2.0) are the same size.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...session.artifacts.model import parse_version

_LAST_1X_MINOR = 22  # Consul 2.0 follows 1.22
_MAX_MINOR_STEP = 2  # minor versions per upgrade
# The last free release of each minor version that an upgrade can pass through, but that has no pinned checksum.
_UNPINNED_STEPS = ("1.10.12", "1.11.11", "1.12.9", "1.13.9", "1.14.11", "1.15.10", "1.16.6")


def check_consul_version_change(
    running: Mapping[str, str], managers: Collection[str], desired: str, released: Collection[str]
) -> str:
    """Check a change of Consul's version, and return a warning if it starts an upgrade. Otherwise return "".

    The newest server's version is always allowed: it completes an upgrade, or moves clients back to the version of
    restored servers.

    Args:
        running: Host name -> its Consul version.
        managers: Their names.
        released: The versions that have a pinned checksum.

    Raises:
        RefusedError: See `check_upgrade_path`.
    """
    newest = max((parse_version(running[name]) for name in managers if name in running), default=None)
    if newest is None or newest == parse_version(desired):
        return ""
    versions = sorted({v for v in running.values() if parse_version(v) <= newest}, key=parse_version)
    check_upgrade_path(versions, desired, released)
    return (
        f"the cluster runs Consul {', '.join(versions)}. The upgrade is irreversible once the first manager runs {desired}: "
        "older versions may be unable to read its data"
    )


def check_upgrade_path(running: Collection[str], desired: str, released: Collection[str]) -> None:
    """Raise RefusedError for a downgrade, or for an upgrade that skips too many versions.

    Args:
        running: The versions of all hosts.
        released: The versions that have a pinned checksum.
    """
    newest, oldest = max(running, key=parse_version), min(running, key=parse_version)
    if parse_version(desired) < parse_version(newest):
        hint = f"to complete an interrupted upgrade: inv upgrade consul {newest}"
        if newest == oldest:
            hint = "to downgrade, restore an earlier snapshot: docs/reference/maintenance.md#downgrade-consul"
        raise RefusedError(
            Refusal.CONSUL_DOWNGRADE,
            f"cannot downgrade Consul servers from {newest}: {desired} may be unable to read their data",
            hint,
        )
    if _minor_index(desired) - _minor_index(oldest) > _MAX_MINOR_STEP:
        steps = upgrade_steps(oldest, desired, released)
        first = steps[0]
        step_hint = f"first: inv upgrade consul {first}"
        if first not in released:
            step_hint += " --checksum FILE"
        raise RefusedError(
            Refusal.CONSUL_UPGRADE_TOO_LARGE,
            f"Consul can be upgraded by at most two minor versions at a time: {' → '.join([oldest, *steps])}",
            step_hint,
        )


def upgrade_steps(running: str, desired: str, released: Collection[str]) -> tuple[str, ...]:
    """Return the versions to upgrade through, ending with `desired`.

    Each step is the newest known release of its minor version, or just the minor version (`2.2`) if none is known.
    """
    steps = []
    index, target_index = _minor_index(running) + _MAX_MINOR_STEP, _minor_index(desired)
    while index < target_index:
        candidates = [version for version in (*released, *_UNPINNED_STEPS) if _minor_index(version) == index]
        minor = f"1.{index}" if index <= _LAST_1X_MINOR else f"2.{index - _LAST_1X_MINOR - 1}"
        steps.append(max(candidates, key=parse_version) if candidates else minor)
        index += _MAX_MINOR_STEP
    return (*steps, desired)


def _minor_index(version: str) -> int:
    """Number the minor versions consecutively: 1.22 is 22, and 2.0 is 23."""
    major, minor, _ = parse_version(version)
    return minor if major == 1 else _LAST_1X_MINOR + 1 + 100 * (major - 2) + minor
