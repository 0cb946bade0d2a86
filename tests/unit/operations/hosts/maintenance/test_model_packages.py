"""Tests for parsing apt's pending updates and for ordering the units that run outdated files."""

from __future__ import annotations

import pytest

from fabfile.common.errors import HostError
from fabfile.operations.hosts.maintenance.model import PackageStatus, PackageUpdate, parse_package_status, split_stale_units

APT_OUTPUT = b"""lists 1798109977
Inst bash [5.2.15-2+b8] (5.2.15-2+b13 Debian:12.15/oldstable [amd64])
Inst libc6-dbg [2.36-9+deb12u14] (2.36-9+deb12u15 Debian-Security:12/oldstable-security [amd64]) []
Inst linux-image-6.1.0-30-amd64 (6.1.124-1 Debian-Security:12/stable-security [amd64])
Inst tzdata [2024a] (2024b Ubuntu:22.04/jammy-updates, Ubuntu:22.04/jammy-security [all])
stale consul.service
"""


def test_apt_output_is_parsed_into_updates() -> None:
    """Debian and Ubuntu mark security updates by their origin. A new package has no installed version."""
    status = parse_package_status("w1", APT_OUTPUT)
    assert status.updates == (
        PackageUpdate("bash", "5.2.15-2+b8", "5.2.15-2+b13", False),
        PackageUpdate("libc6-dbg", "2.36-9+deb12u14", "2.36-9+deb12u15", True),
        PackageUpdate("linux-image-6.1.0-30-amd64", "", "6.1.124-1", True),
        PackageUpdate("tzdata", "2024a", "2024b", True),
    )
    assert (status.fetched_at, status.stale_units) == (1_798_109_977.0, ("consul.service",))
    assert status.text.startswith("4 package updates, 3 for security: libc6-dbg, linux-image")


def test_unsupported_os_is_named_and_invalid_output_is_an_error() -> None:
    assert parse_package_status("w1", b"other Alpine Linux v3.20\n") == PackageStatus(unsupported_os="Alpine Linux v3.20")
    for invalid in (b"", b"hello\n", b"lists soon\n"):
        with pytest.raises(HostError) as caught:
            parse_package_status("w1", invalid)
        assert caught.value.host == "w1"


def test_managed_units_restart_last_and_session_units_need_reboot() -> None:
    """Service instances are left to the worker agent."""
    stale = [
        "consul.service",
        "dbus.service",
        "nexus-worker.service",
        "cron.service",
        "getty@tty1.service",
        "ssh.service",
        "nexus-svc-web.service",
        "systemd-logind.service",
        "ifup@eth0.service",
        "tailscaled.service",
    ]
    restartable, deferred = split_stale_units(stale)
    assert restartable == ["cron.service", "ssh.service", "consul.service", "nexus-worker.service"]
    session_units = ["dbus.service", "getty@tty1.service", "systemd-logind.service"]
    assert deferred == [*session_units, "ifup@eth0.service", "tailscaled.service"], (
        "network units must not be restarted either"
    )
