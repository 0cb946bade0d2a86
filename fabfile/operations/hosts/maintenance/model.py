"""The resumable state of a rolling operation, and a host's pending package updates.

Package data is parsed from the output of remote_agents/scripts/host/update.sh. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from ....common.errors import HostError, parsing_host_data
from ....common.formatting import join_truncated, pluralize, sanitize_line
from .checks import is_managed_unit

RESUME_WINDOW = 86_400.0  # seconds for which an interrupted operation can be resumed; later, the command starts a new one

# `Inst libssl3 [3.0.11] (3.0.17 Debian-Security:12/stable-security [amd64])`; a newly installed package has no [OLD]
_APT_INSTALL_LINE = re.compile(r"Inst (\S+) (?:\[(\S+)\] )?\((\S+) ([^\[]*)")
_SECURITY_ORIGIN = re.compile(r"Debian-Security|-security\b")
# Restarting these units ends user sessions or drops the network, and some cannot be restarted at all.
_REBOOT_ONLY_UNITS = re.compile(
    r"dbus|systemd-logind|systemd-networkd|user@|(serial-|console-)?getty|NetworkManager|networking|ifup@|dhclient|dhcpcd|"
    r"wpa_supplicant|wg-quick@|tailscaled|zerotier|openvpn|strongswan|ipsec|display-manager|gdm|lightdm|sddm|libvirtd"
)
_INSTANCE_UNIT_PREFIXES = ("nexus-svc-", "nexus-netns@")
_MAX_NAMES_SHOWN = 8  # package names per line


@dataclass(frozen=True, slots=True)
class HostBaseline:
    """The state of a host before maintenance.

    Attributes:
        boot_id: Identifies the current boot (see remote_agents/scripts/host/boot.sh).
        failed_units: The units that had already failed.
        had_routes: Whether Caddy had routes to the services.
        drained: Whether an operator had drained the host, in which case it stays drained afterwards.
        healthy_services: The revision of each service of the cluster that was healthy.
    """

    boot_id: str
    failed_units: tuple[str, ...] = ()
    had_routes: bool = False
    drained: bool = False
    healthy_services: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RollingState:
    """The resumable state of a rolling operation, stored in Consul.

    Attributes:
        since: The Unix time of the start, by the operator's clock.
        started_by: The operator who started it, as user@host.
        pending: The baseline of each unfinished host.
        done: The names of the finished hosts.
    """

    since: float
    started_by: str
    pending: Mapping[str, HostBaseline] = field(default_factory=dict)
    done: tuple[str, ...] = ()

    def with_done(self, name: str) -> RollingState:
        pending = {host: baseline for host, baseline in self.pending.items() if host != name}
        return replace(self, pending=pending, done=tuple(dict.fromkeys((*self.done, name))))

    def is_expired(self, now: float) -> bool:
        """Return whether the operation is too old to resume."""
        return now - self.since > RESUME_WINDOW

    def json(self) -> dict[str, Any]:
        hosts = {
            name: {"boot": b.boot_id, "failed": list(b.failed_units), "routes": b.had_routes, "drained": b.drained}
            | {"healthy": dict(b.healthy_services)}
            for name, b in self.pending.items()
        }
        return {"since": round(self.since), "started_by": self.started_by, "hosts": hosts, "done": list(self.done)}


def parse_rolling_state(value: Mapping[str, Any]) -> RollingState:
    """Parse the result of `RollingState.json`.

    Raises:
        LookupError, TypeError, ValueError, AttributeError: The value is malformed.
    """
    hosts = {
        str(name): HostBaseline(
            str(b["boot"]), tuple(map(str, b["failed"])), b["routes"] is True, b["drained"] is True, dict(b["healthy"])
        )
        for name, b in value["hosts"].items()
    }
    return RollingState(float(value["since"]), str(value["started_by"]), hosts, tuple(map(str, value["done"])))


@dataclass(frozen=True, slots=True)
class PackageUpdate:
    """A package that an upgrade would install.

    Attributes:
        old: The installed version. Empty for a new dependency.
        new: The version after the upgrade.
        security: Whether it comes from the distribution's security repository.
    """

    name: str
    old: str
    new: str
    security: bool


@dataclass(frozen=True, slots=True)
class PackageStatus:
    """The pending package updates of a host.

    Attributes:
        unsupported_os: The name of the operating system, if it has no apt.
        fetched_at: The Unix time at which the package lists were fetched. 0 if there are none.
        stale_units: The units that are still running files that an upgrade has replaced.
        warning: Why some package lists could not be refreshed.
    """

    unsupported_os: str = ""
    fetched_at: float = 0.0
    updates: tuple[PackageUpdate, ...] = ()
    stale_units: tuple[str, ...] = ()
    warning: str = ""

    @property
    def security(self) -> tuple[PackageUpdate, ...]:
        return tuple(package for package in self.updates if package.security)

    @property
    def text(self) -> str:
        """A summary, such as `12 package updates, 2 for security: libssl3, openssl`."""
        if not self.updates:
            return "no package updates"
        urgent = self.security
        names = [package.name for package in urgent or self.updates]
        detail = f", {len(urgent)} for security" if urgent else ", none for security"
        return f"{pluralize(len(self.updates), 'package update')}{detail}: {join_truncated(names, _MAX_NAMES_SHOWN)}"


def parse_package_status(host: str, output: bytes) -> PackageStatus:
    """Parse the output of update.sh. Raises HostError if it is malformed."""
    lines = output.decode("utf-8", "replace").splitlines()
    with parsing_host_data(host, "the package list"):
        if os_name := next((line[6:] for line in lines if line.startswith("other ")), ""):
            return PackageStatus(unsupported_os=sanitize_line(os_name))
        fetched = next((float(line[6:]) for line in lines if line.startswith("lists ")), None)
        if fetched is None:
            raise HostError(host, "the package list is incomplete", "check whether sudo prints extra output on the host")
        stale = tuple(sanitize_line(line[6:]) for line in lines if line.startswith("stale "))
        warning = next((sanitize_line(line[8:]) for line in lines if line.startswith("warning ")), "")
        return PackageStatus("", fetched, tuple(_parse_updates(lines)), stale, warning)


def _parse_updates(lines: Iterable[str]) -> Iterable[PackageUpdate]:
    for line in lines:
        if match := _APT_INSTALL_LINE.match(line):
            name, old, new, origin = match.groups()
            yield PackageUpdate(
                sanitize_line(name), sanitize_line(old or ""), sanitize_line(new), bool(_SECURITY_ORIGIN.search(origin))
            )


def split_stale_units(stale: Iterable[str]) -> tuple[list[str], list[str]]:
    """Split stale units into those to restart, in order, and those that need a reboot.

    Service instances are in neither list, because a drained host has none.
    """
    stale = [unit for unit in stale if is_managed_unit(unit) or not unit.startswith("nexus-")]
    need_reboot = [unit for unit in stale if _REBOOT_ONLY_UNITS.match(unit)]
    return sorted(
        (unit for unit in stale if unit not in need_reboot), key=lambda unit: (is_managed_unit(unit), unit)
    ), need_reboot


def deferred_units(stale: Collection[str]) -> list[str]:
    """Return the stale units that `host.update` replaces without a reboot: its drain stops those of the instances."""
    return sorted([*split_stale_units(stale)[0], *(unit for unit in stale if unit.startswith(_INSTANCE_UNIT_PREFIXES))])


def describe_deferred(units: Iterable[str]) -> str:
    """Return a summary, such as `replaced files are in use by nexus-dns, nexus-mesh`."""
    return f"replaced files are in use by {', '.join(unit.removesuffix('.service') for unit in units)}"
