"""Check each host's reachability, managed files, disks, memory, clock and units."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from nexus_agents.protocol.host_health import is_disk_critical, is_disk_low, percent_used

from ....common.formatting import format_bytes, join_truncated, sanitize_line
from ....health.problems import Severity
from ....operations.hosts.maintenance.model import deferred_units
from ....session.facts.model import Facts
from ....session.facts.paths import IDENTITY_FILE, NETWORK_SCRIPT
from ..model import Check, Diagnostics, Issue, host_exec_steps

# System units that the cluster depends on.
_ESSENTIAL_UNITS = (
    "docker",
    "containerd",
    "ssh",
    "sshd",
    "systemd-journald",
    "systemd-networkd",
    "systemd-resolved",
    "NetworkManager",
    "systemd-timesyncd",
    "chrony",
    "chronyd",
    "ntpsec",
)
_CLOCK_SKEW_WARNING = 2.0  # seconds; leadership history and job schedules depend on the clocks
_CLOCK_SKEW_CRITICAL = 60.0  # seconds; beyond this, certificates and third-party tokens may be rejected
_FULL_DISK_BYTES = 500_000_000  # with more free space, a large disk still works
_MAX_LISTED = 3  # items per finding


def _check_any_reachable(diagnostics: Diagnostics) -> Iterator[Issue]:
    hosts = diagnostics.health.hosts
    is_any_up = diagnostics.facts or any(h.failure and h.failure.hint for h in hosts)  # a host that offers a key is up
    if len(hosts) > 1 and not is_any_up:
        yield Issue()


def _check_vitals_available(diagnostics: Diagnostics) -> Iterator[Issue]:
    yield from (Issue((name,), {"why": reason}) for name, reason in diagnostics.vitals_errors.items())


def _check_deployed(diagnostics: Diagnostics) -> Iterator[Issue]:
    yield from (Issue((name,)) for name in undeployed_hosts(diagnostics))


def undeployed_hosts(diagnostics: Diagnostics) -> tuple[str, ...]:
    """Return the names of the hosts that have no generation, or only the network's, as after a failed link test."""

    def is_undeployed(facts: Facts) -> bool:
        paths = {file.path for file in facts.manifest.files}
        return facts.pending is None and (facts.current is None or (NETWORK_SCRIPT in paths and IDENTITY_FILE not in paths))

    return tuple(name for name, facts in diagnostics.facts.items() if is_undeployed(facts))


def _check_interrupted_deploy(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report pending generations, except while a deploy is running."""
    yield from (
        Issue((name,)) for name, facts in diagnostics.facts.items() if facts.pending and not is_locked(diagnostics, facts)
    )


def is_locked(diagnostics: Diagnostics, facts: Facts) -> bool:
    """Return whether a running command holds the cluster lock on this host."""
    return facts.lock is not None and facts.lock.expires > facts.now and facts.lock.id not in diagnostics.stale_locks


def _check_managed_files(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report managed files that changed since the last deploy, except while a deploy is running or unfinished."""
    for name, facts in diagnostics.facts.items():
        changed = [
            file.path
            for file in facts.manifest.files
            if (actual := facts.files.get(file.path)) is None
            or (actual.sha256, actual.mode, actual.owner, actual.group) != (file.sha256, file.mode, file.owner, file.group)
        ]
        undelivered = {gap.artifact.name for gap in diagnostics.health.gaps if gap.host == name}  # reported as missing
        changed += (path for path in diagnostics.altered_service_files.get(name, ()) if path not in undelivered)
        if changed and not (facts.pending or is_locked(diagnostics, facts)):
            yield Issue((name,), {"files": join_truncated(changed, _MAX_LISTED)})


def _check_disk_space(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, vitals in diagnostics.vitals.items():
        for disk in vitals.disks:
            percent = percent_used(disk.size - disk.free, disk.free)
            if not disk.read_only and is_disk_low(percent, diagnostics.rules):
                values = {"mount": disk.mount, "free": format_bytes(disk.free), "size": format_bytes(disk.size)}
                is_full = is_disk_critical(percent) and disk.free < _FULL_DISK_BYTES
                yield Issue((name,), values, Severity.BROKEN if is_full else None)


def _check_inodes(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, vitals in diagnostics.vitals.items():
        for disk in vitals.disks:
            percent = percent_used(disk.inodes - disk.free_inodes, disk.free_inodes)
            if is_disk_low(percent, diagnostics.rules):
                values = {"mount": disk.mount, "share": f"{100 - percent} %"}
                yield Issue((name,), values, Severity.BROKEN if percent == 100 else None)


def _check_read_only_disks(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report read-only mounts, which the kernel causes after disk errors. /boot may be read-only on purpose."""
    for name, vitals in diagnostics.vitals.items():
        mounts = (disk.mount for disk in vitals.disks if disk.read_only and not disk.mount.startswith("/boot"))
        yield from (Issue((name,), {"mount": mount}) for mount in mounts)


def _check_memory(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, vitals in diagnostics.vitals.items():
        if vitals.memory and vitals.available_memory < vitals.memory / 20:
            yield Issue((name,), {"free": format_bytes(vitals.available_memory), "size": format_bytes(vitals.memory)})


def _check_clock_skew(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Compare each clock with the median of all hosts, or with the operator's clock if there are fewer than three."""
    clocks = diagnostics.clocks
    median_offset = median(c.offset for c in clocks.values()) if len(clocks) > 2 else 0.0
    median_margin = median(c.margin for c in clocks.values()) if len(clocks) > 2 else 0.0
    for name, clock in clocks.items():
        skew = clock.offset - median_offset
        if abs(skew) - clock.margin - median_margin > _CLOCK_SKEW_WARNING:
            direction = "ahead" if skew > 0 else "behind"
            values = {"clock": "its clock", "skew": f"{abs(skew):,.0f} s {direction}"}
            yield Issue((name,), values, Severity.BROKEN if abs(skew) > _CLOCK_SKEW_CRITICAL else None)
    if len(clocks) > 2 and abs(median_offset) - median_margin > _CLOCK_SKEW_WARNING:
        direction = "behind" if median_offset > 0 else "ahead of"
        yield Issue(
            (),
            {"clock": "this machine's clock", "skew": f"{abs(median_offset):,.0f} s {direction} all hosts"},
            Severity.RISK,
        )


def _check_failed_units(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report failed system units. The status checks cover managed units and services."""
    managed = {unit for host in diagnostics.health.hosts for unit in host.units}
    for name, vitals in diagnostics.vitals.items():
        for unit, (state, since) in vitals.units.items():
            if state == "failed" and unit not in managed and not unit.startswith("nexus-"):
                is_essential = unit.rpartition(".")[0] in _ESSENTIAL_UNITS
                yield Issue((name,), {"unit": sanitize_line(unit)}, Severity.BROKEN if is_essential else None, since)


def _check_tcp_migration(diagnostics: Diagnostics) -> Iterator[Issue]:
    for host in diagnostics.health.cluster.hosts_with_role("loadbalancer"):
        if host.name in diagnostics.vitals and diagnostics.vitals[host.name].tcp_migration_disabled:
            yield Issue((host.name,))


def _check_apparmor_parser(diagnostics: Diagnostics) -> Iterator[Issue]:
    for host in diagnostics.health.cluster.hosts_with_role("worker"):
        if host.name in diagnostics.facts and diagnostics.facts[host.name].docker == "no-apparmor-parser":
            yield Issue((host.name,))


def _check_reboot_required(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, vitals in diagnostics.vitals.items():
        if reason := vitals.reboot_reason:
            yield Issue((name,), {"why": reason}, since=vitals.reboot_required_since)


def _check_stale_units(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report units that run replaced files. The reboot check covers units that need a reboot."""
    for name, vitals in diagnostics.vitals.items():
        if units := deferred_units(vitals.stale_units):
            yield Issue((name,), {"units": join_truncated(units, _MAX_LISTED)})


def _check_udp_gossip(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, vitals in diagnostics.vitals.items():
        if vitals.tcp_only_peers:
            yield Issue((name,), {"others": ", ".join(vitals.tcp_only_peers[:_MAX_LISTED])})


def _check_name_servers(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, vitals in diagnostics.vitals.items():
        yield from (Issue((name,), {"address": address}) for address in vitals.unresponsive_nameservers)


HOST_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "any host",
        "at least one host is reachable",
        Severity.DOWN,
        "all hosts are unreachable: either they are down or this machine is offline",
        "check your network connection and VPN\ninv detect",
        _check_any_reachable,
    ),
    Check(
        "diagnostics",
        "each host reports its diagnostics",
        Severity.UNKNOWN,
        "cannot check disk space, memory, clock and units: {why}",
        "inv detect --hosts {hosts}",
        _check_vitals_available,
    ),
    Check(
        "deployed",
        "each host has been deployed",
        Severity.BROKEN,
        "never deployed",
        "inv deploy --hosts all",
        _check_deployed,
    ),
    Check(
        "interrupted deploy",
        "no deploy was interrupted while applying changes",
        Severity.SOON,
        "a deploy was interrupted",
        "inv deploy --hosts {hosts}",
        _check_interrupted_deploy,
    ),
    Check(
        "edited files",
        "managed files are unchanged since the last deploy",
        Severity.SOON,
        "changed since the deploy: {files}",
        "inv plan --hosts {hosts}\ninv deploy --hosts {hosts}",
        _check_managed_files,
    ),
    Check(
        "read-only disk",
        "no disk is mounted read-only",
        Severity.BROKEN,
        "{mount} is read-only, possibly after a disk error",
        host_exec_steps("dmesg --level=err") + "\ndocs/runbook/host-down.md",
        _check_read_only_disks,
    ),
    Check(
        "disk",
        "the disks of Consul, Docker, logs, volumes and /boot are below the threshold of the alert `disk`",
        Severity.SOON,
        "{mount} has {free} of {size} left",
        host_exec_steps("journalctl --vacuum-size=200M", "docker image prune -f", "du -xhd2 {mount}"),
        _check_disk_space,
    ),
    Check(
        "inodes",
        "those disks have free inodes",
        Severity.SOON,
        "{mount} has {share} of its inodes left",
        host_exec_steps("du -xd2 --inodes {mount}"),
        _check_inodes,
    ),
    Check(
        "memory",
        "there is free memory",
        Severity.SOON,
        "only {free} of {size} of memory is available",
        host_exec_steps("systemd-cgtop -bmn1") + "\nset `memory` in services.yml",
        _check_memory,
    ),
    Check(
        "clock",
        "the clocks are synchronized",
        Severity.SOON,
        "{clock} is {skew}",
        "on that machine, as root: timedatectl set-ntp true",
        _check_clock_skew,
    ),
    Check(
        "system units",
        "no system unit has failed",
        Severity.RISK,
        "{unit} has failed",
        host_exec_steps("systemctl status {unit}", "systemctl restart {unit}"),
        _check_failed_units,
    ),
    Check(
        "UDP gossip",
        "Consul agents reach each other over UDP",
        Severity.SOON,
        "Consul reaches {others} only over TCP and may mark healthy hosts as failed",
        host_exec_steps("nft list ruleset") + "\nallow UDP port 8301 on the interface nexus-wg",
        _check_udp_gossip,
    ),
    Check(
        "name server",
        "each host's name servers respond",
        Severity.RISK,
        "name server {address} does not respond",
        host_exec_steps("cat /etc/resolv.conf"),
        _check_name_servers,
    ),
    Check(
        "pending restarts",
        "no unit needs a restart after a package update",
        Severity.RISK,
        "units need a restart after a package update: {units}",
        "inv host.update {hosts}",
        _check_stale_units,
    ),
    Check(
        "sysctl",
        "tcp_migrate_req is enabled on the load balancers",
        Severity.RISK,
        "net.ipv4.tcp_migrate_req is 0: reloading Caddy may drop new connections",
        host_exec_steps("sysctl net.ipv4.tcp_migrate_req=1"),
        _check_tcp_migration,
    ),
    Check(
        "AppArmor",
        "Docker can load its AppArmor profile",
        Severity.RISK,
        "AppArmor is enabled but apparmor_parser is missing: Docker may fail to start containers",
        host_exec_steps("apt-get install apparmor"),
        _check_apparmor_parser,
    ),
    Check(
        "reboot",
        "no host requires a reboot",
        Severity.RISK,
        "reboot required: {why}",
        "inv host.reboot {hosts} --if-required",
        _check_reboot_required,
    ),
)
