"""Find out what uses a volume on a host, and wait until nothing does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ...common.errors import HostError, parsing_host_data
from ...common.polling import Attempts
from ...session.ssh.remote import Remote
from .model import describe_volume_users
from .transfer import run_volume_script

STOP_GRACE_PERIOD = 60.0  # seconds to wait in addition to the services' stop timeout
_POLL_INTERVAL = 0.1  # seconds; short, because the wait adds to the services' downtime


@dataclass(frozen=True, slots=True)
class VolumeUsers:
    """The names of the services that use a volume, and their longest stop timeout in seconds."""

    services: Sequence[str] = ()
    stop_timeout: float = 0


def wait_until_unused(remote: Remote, name: str, users: VolumeUsers, report: Callable[[str], None]) -> None:
    """Wait until nothing on the host uses the volume, and no service that uses it is assigned to the host.

    An assigned service would start again after a reboot.

    Raises:
        HostError: The volume is still in use after the stop timeout plus STOP_GRACE_PERIOD.
    """
    timeout, reported = users.stop_timeout + STOP_GRACE_PERIOD, ""
    for _ in Attempts(timeout, _POLL_INTERVAL):
        if not (usage := find_volume_users(remote, name, users.services)):
            return
        if usage != reported:
            report(f"{remote.host.name}: {usage}")
            reported = usage
    hint = "check that there is a primary and that the host's worker agent is running: inv status"
    raise HostError(remote.host.name, f"{name} is still in use after {timeout:.0f} s: {usage}", hint)


def find_volume_users(remote: Remote, name: str, services: Sequence[str]) -> str:
    """Describe what on the host may still write to the volume, or return "" if nothing can."""
    with parsing_host_data(remote.host.name, "the list of volume users"):
        return describe_volume_users(name, services, run_volume_script(remote, "users", name, repeat=True))
