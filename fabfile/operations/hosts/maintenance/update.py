"""Upgrade the operating system packages of a drained host, then restart the units that still run replaced files.

The upgrade runs in a systemd unit on the host, so it survives a lost connection or an interrupted command.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from ....common.errors import ApplyError, HostError, InputError
from ....common.polling import Attempts
from ....common.scripts import load_shell_script
from ....config.model.cluster import Host
from ....deploy.rollout import gates
from ....session.console.output import print_message
from ....session.context import Session
from ....session.facts.model import UnitFact
from ....session.ssh.errors import command_error
from ....session.ssh.fleet import for_each_host
from ....session.ssh.queries import query_unit
from ....session.ssh.remote import Remote
from .model import HostBaseline, PackageStatus, describe_deferred, parse_package_status, split_stale_units
from .reboot import PowerOn, reboot_drained_host, wait_for_boot
from .restart import plan_restart, restart_on_host
from .rolling import capture_baseline

UPDATE_UNIT, UPDATE_SCRIPT = "nexus-update.service", "/run/nexus-update.sh"
REFRESH_TIMEOUT = 600.0  # seconds to fetch the package lists; allows for a slow link and for another apt process
UPGRADE_TIMEOUT = 7200.0  # seconds
_PROGRESS_INTERVAL = 15.0  # seconds
_SYSTEMD_TIMEOUT = 60.0  # seconds for the host's systemd to respond
_POLL_INTERVAL = 1.0


def find_package_updates(session: Session, hosts: Collection[Host]) -> tuple[Mapping[str, PackageStatus], list[HostError]]:
    """Refresh the package lists, and return each host's pending updates and the errors of the hosts that failed.

    Raises:
        InputError: A host has no apt.
    """
    print_message("fetching package lists")
    statuses, errors = for_each_host(session.select(hosts), lambda remote: fetch_package_status(remote, refresh=True))
    if unsupported := [
        f"{name}: {packages.unsupported_os} has no apt" for name, packages in statuses.items() if packages.unsupported_os
    ]:
        hint = "only Debian and Ubuntu are supported; on others: inv host.drain, update manually, inv host.undrain"
        raise InputError(unsupported, hint)
    for name, packages in statuses.items():
        if packages.warning:
            print_message(f"warning: {name}: fetching some package lists failed; updates may be missing: {packages.warning}")
    return statuses, errors


def update_drained_host(
    session: Session, remote: Remote, baseline: HostBaseline, may_reboot: bool, power_on: PowerOn | None
) -> None:
    """Upgrade the host's packages, then reboot it or restart its stale units. Safe to re-run if interrupted.

    Args:
        may_reboot: Reboot if that is required. Otherwise, only report it.
    """
    name = remote.host.name
    try:
        remote.open()
    except HostError:  # an interrupted run has rebooted it, or the connection dropped
        wait_for_boot(remote, "", print_message, power_on)
    print_message(f"{name}: upgrading packages")
    upgrade_packages(remote, lambda line: print_message(f"{name}: {line}"))
    current, diagnostics = capture_baseline(remote, baseline.drained)
    reason = diagnostics.reboot_reason
    if reason and may_reboot:
        reboot_drained_host(session, remote, current, power_on)  # the current boot needs it, even if an earlier run rebooted
        return
    to_restart, need_reboot = split_stale_units(fetch_package_status(remote, refresh=False).stale_units)
    for unit in to_restart:
        print_message(f"{name}: restarting {unit.removesuffix('.service')}, which uses replaced files")
        restart_on_host(session, remote, plan_restart(session, [remote.host], unit))
    if reason or need_reboot:
        cause = reason or describe_deferred(need_reboot)
        print_message(f"{name}: a reboot is required: {cause}; inv host.reboot {name}")


def fetch_package_status(remote: Remote, refresh: bool) -> PackageStatus:
    """Return the host's pending updates. Without `refresh`, the package lists may be outdated."""
    verb = "refresh" if refresh else "inspect"
    return parse_package_status(
        remote.host.name,
        remote.run_script(load_shell_script("update"), "", verb, timeout=REFRESH_TIMEOUT, repeat=True).stdout,
    )


def upgrade_packages(remote: Remote, report: Callable[[str], None]) -> None:
    """Start the upgrade, or follow one that is already running. Raises ApplyError, with the end of its log, on failure."""
    if _fetch_unit_state(remote).sub != "running":
        script = f"umask 077; cat >{UPDATE_SCRIPT}; exec sh {UPDATE_SCRIPT} '' start"
        started = remote.run(["sh", "-c", script], [load_shell_script("update").encode()])
        if started.code:
            raise command_error(remote.host, started)
    reported_at, reported = 0.0, ""
    for waited in Attempts(UPGRADE_TIMEOUT, _POLL_INTERVAL):
        if (state := _fetch_unit_state(remote)).sub != "running":
            break
        if waited - reported_at > _PROGRESS_INTERVAL:
            reported_at = waited
            if (line := gates.fetch_unit_log(remote, UPDATE_UNIT, 1)) != reported:
                reported = line
                report(line)
    else:
        raise _upgrade_error(remote, f"the upgrade is still running after {UPGRADE_TIMEOUT / 3600:.0f} hours")
    if state.sub != "exited":
        raise _upgrade_error(remote, "the package upgrade failed")
    remote.run(["systemctl", "stop", UPDATE_UNIT])


def _fetch_unit_state(remote: Remote) -> UnitFact:
    """Query the upgrade unit, with retries: an upgrade can restart systemd or drop the network connection."""
    for _ in Attempts(_SYSTEMD_TIMEOUT, _POLL_INTERVAL):
        try:
            return query_unit(remote, UPDATE_UNIT)[1]
        except HostError as error:
            failure = error
    raise failure


def _upgrade_error(remote: Remote, message: str) -> ApplyError:
    name = remote.host.name
    hint = f"fix it on the host (inv host.shell {name}), then run the command again to resume"
    return ApplyError(name, message, hint, gates.fetch_unit_log(remote, UPDATE_UNIT))
