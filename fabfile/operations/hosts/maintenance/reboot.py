"""Reboot a drained host and wait for it to return, for `host.reboot` and `host.update`.

A changed boot ID confirms the reboot.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from ....common.errors import HostError, HostKeyError
from ....session.console.output import print_message
from ....session.context import Session
from ....session.ssh.errors import command_error
from ....session.ssh.remote import Remote
from ..remove import transfer_leadership
from .model import HostBaseline
from .rolling import fetch_boot_id, wait_for_spare_capacity

BOOT_TIMEOUT = 900.0  # seconds; the memory test of a large server can take ten minutes
_PROGRESS_INTERVAL = 60.0  # seconds
_POLL_INTERVAL = 1.0
# Seconds. `ufw limit ssh` rejects the sixth connection within 30 s, and all later ones until the rate drops.
_FAST_POLL_PERIOD, _SLOW_POLL_INTERVAL = 15.0, 7.0
PowerOn = Callable[[str], None]


def reboot_drained_host(session: Session, remote: Remote, baseline: HostBaseline, power_on: PowerOn | None) -> None:
    """Reboot the host, unless an interrupted run has already done so since `baseline` was captured.

    Raises:
        RefusedError: The rest of the cluster is unhealthy.
    """
    name, started_at = remote.host.name, time.monotonic()
    try:
        boot_id = fetch_boot_id(remote)
    except HostError:  # it may already be rebooting, or the connection dropped
        wait_for_boot(remote, "", print_message, power_on)
        boot_id = fetch_boot_id(remote)
    if boot_id != baseline.boot_id:
        print_message(f"{name}: already rebooted")
        return
    # Another host may have failed during the drain or upgrade.
    wait_for_spare_capacity(session, name, baseline.healthy_services)
    if remote.host.has_role("manager"):
        transfer_leadership(
            remote, [r for r in session.managers if r is not remote], lambda text: print_message(f"{name}: {text}")
        )
    print_message(f"{name}: rebooting")
    request_reboot(remote)
    wait_for_boot(remote, baseline.boot_id, print_message, power_on)
    print_message(f"{name}: back up with a new boot ID ({time.monotonic() - started_at:.0f} s)")


def request_reboot(remote: Remote) -> None:
    """Run `systemctl reboot`. Raises HostError if systemd refuses; a lost connection is expected."""
    try:
        result = remote.run(["systemctl", "reboot"], timeout=60)
    except HostError:
        if remote.is_disconnected:
            return
        raise
    if result.code > 0 and "in progress" not in result.stderr:  # an earlier run may have just requested a reboot
        raise command_error(remote.host, result)


def wait_for_boot(remote: Remote, old_boot_id: str, report: Callable[[str], None], power_on: PowerOn | None = None) -> None:
    """Wait until the host is reachable with a new boot ID.

    Args:
        old_boot_id: The ID before the reboot. Pass "" to wait only until the host is reachable.
        power_on: Called with the host's name while it is unreachable, for machines that stay off.

    Raises:
        HostError: The host is not back within `BOOT_TIMEOUT`.
    """
    name, started_at = remote.host.name, time.monotonic()
    next_report = started_at + _PROGRESS_INTERVAL
    while True:
        remote.reset()  # a connection from before the reboot can look alive for minutes
        try:
            if fetch_boot_id(remote) != old_boot_id:
                return
            status = "it has not shut down yet"
        except HostKeyError:
            raise
        except HostError as error:
            status = error.short_reason
            if power_on:
                with suppress(HostError):  # it may still be shutting down
                    power_on(name)
        waited = time.monotonic() - started_at
        if waited > BOOT_TIMEOUT:
            hint = "check its console; once it is up, run the same command again"
            raise HostError(name, f"reboot timed out after {BOOT_TIMEOUT / 60:.0f} minutes: {status}", hint)
        if time.monotonic() > next_report:
            report(f"{name}: {status} ({waited:.0f} s)")
            next_report += _PROGRESS_INTERVAL
        time.sleep(_POLL_INTERVAL if waited < _FAST_POLL_PERIOD else _SLOW_POLL_INTERVAL)
