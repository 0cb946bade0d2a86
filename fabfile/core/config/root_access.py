"""Find the settings of a service that are equivalent to root on its host, for the plan and the importer."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

from ..model.service import Service
from ..model.volume import Volume

_ROOT = ("root", "0")
_CLUSTER_USERS = ("caddy", "consul", "consul-api", "nexus-alerts", "nexus-metrics", "nexus-orchestrator")
_GROUPS = (
    *_CLUSTER_USERS,
    *("admin", "disk", "docker", "incus-admin", "kmem", "libvirt", "lxd", "microk8s", "shadow", "sudo", "wheel"),
)
_CAPABILITIES = (
    "BPF",
    "DAC_READ_SEARCH",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "PERFMON",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_MODULE",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_TIME",
)
_RAW_DEVICE = re.compile(
    r"/dev/?$|/dev/(sd|vd|xvd|hd|nvme|ng\d|mmcblk|mtd|pmem|bcache|drbd|dm-|md|loop|nbd|rbd|zd|zram|sg\d|ipmi"
    r"|(mapper|disk|block|char|bsg|cpu|root|mem|kmem|port|zfs|btrfs-control|snapshot|uinput|console|tty\d+)\b)"
)

# Each table maps what a mount exposes to path patterns. A mount matches if it is such a path, is inside one, or contains
# one. The first table also applies to read-only mounts: they do not prevent reading a token or connecting to a socket.
_ANY_MOUNT = {
    "the container runtime": (
        "/run/docker* /run/containerd /run/podman /run/crio /run/k3s /run/libvirt /run/lxd* /run/snapd* /var/lib/docker "
        "/var/lib/containerd /var/lib/containers /var/lib/incus /var/lib/lxd /var/snap/docker /var/snap/lxd"
    ),
    "systemd's control sockets": "/run/systemd/private /run/dbus /run/user/0",
    "the cluster's credentials and data": (
        "/etc/nexus /etc/consul.d /etc/caddy /run/nexus* /run/consul* /run/caddy /run/credentials /var/lib/consul "
        "/var/lib/caddy /var/lib/nexus /var/lib/nexus-alerts /var/lib/nexus-balancer /var/lib/nexus-orchestrator "
        "/var/lib/nexus-snapshots /var/lib/nexus-worker"
    ),
    "login credentials": "/etc/shadow* /etc/ssh /root/.ssh /home/*/.ssh",
    "the host's processes": "/proc/[0-9]* /proc/self /proc/thread-self /proc/kcore",
}
_WRITABLE_MOUNT = {
    "files that root runs or trusts": (
        "/etc /root /boot /bin /sbin /lib /lib64 /usr/bin /usr/sbin /usr/lib /usr/lib64 /usr/libexec /usr/local/bin "
        "/usr/local/sbin /usr/local/lib /run/systemd /run/udev /var/spool/cron /var/lib/dpkg /var/lib/apt /var/cache/apt "
        "/var/lib/cloud /usr/local/etc /usr/share/dbus-1 /usr/share/initramfs-tools /usr/share/polkit-1 /usr/share/perl* "
        "/usr/share/python3 /usr/share/debconf /usr/share/bash-completion"
    ),
    "an administrator's shell startup files": "/home/*/.bash* /home/*/.profile /home/*/.zsh*",
    # Root follows symlinks in these. The last three patterns match the parent directory but not the services' data in it.
    "directories that root writes to": (
        "/var/lib/nexus-check /var/lib/nexus-displaced /var/lib/nexus-releases /var/lib/nexus-static "
        "/var/lib/nexus-volumes/.lock /var/lib/private/.lock /var/log/wtmp"
    ),
    "kernel settings": "/proc /sys",
}


@dataclass(frozen=True, slots=True)
class RootAccess:
    """A root-equivalent setting: its `key` in services.yml, the offending `value`, and what that value allows."""

    key: str
    value: str
    effect: str

    @property
    def message(self) -> str:
        return f"{self.value} {self.effect}; treat this service as root on the host, or remove the setting"


def root_access(service: Service) -> Iterator[RootAccess]:
    """Yield each setting that can give the service control of its host."""
    user, _, group = (service.user or "").partition(":")
    if service.image is None and user in _ROOT:
        yield RootAccess("user", user, "runs the command with the host's root account")
    elif service.image is None and user in _CLUSTER_USERS:
        yield RootAccess("user", user, "runs the command with an account that holds the cluster's credentials")
    elif group in _GROUPS or (service.image is None and group in _ROOT):
        yield RootAccess("user", group, "is a privileged group")
    for name in service.options.get("group_add", ()):
        if name in _GROUPS:
            yield RootAccess("group_add", name, "is a privileged group")
    for volume in service.volumes:
        if exposed := exposed_by(volume):
            yield RootAccess("volumes", volume.source, f"exposes {exposed}")
    for path in service.home_paths:
        if service.user and user not in _ROOT and (exposed := exposed_by(Volume(path, path, read_only=True))):
            yield RootAccess("working_dir", path, f"exposes {exposed}")
    for name in service.options.get("cap_add", ()):
        if name in _CAPABILITIES:
            yield RootAccess("cap_add", name, "lets the container act on its whole host")
        elif name == "NET_ADMIN" and service.options.get("network") == "host":
            yield RootAccess("cap_add", name, "with network: host lets the container change the host's firewall and routes")
    for device in (entry.partition(":")[0] for entry in service.options.get("devices", ())):
        if _RAW_DEVICE.match(device):
            yield RootAccess("devices", device, "gives raw access to the host's disks, memory or console")


def exposed_by(volume: Volume) -> str:
    """Return what a mount of a host path exposes, or an empty string."""
    if volume.named:
        return ""
    if volume.source == "/":
        return "the host's entire file system"
    if _RAW_DEVICE.match(volume.source):
        return "the host's disks or memory"
    parts = PurePosixPath(re.sub(r"^/var/run(?=/|$)", "/run", volume.source)).parts  # /var/run is a link to /run
    for table in (_ANY_MOUNT, {} if volume.read_only else _WRITABLE_MOUNT):
        for exposed, patterns in table.items():
            # `map` stops at the shorter path, so this matches ancestors as well as descendants.
            if any(all(map(fnmatchcase, parts, PurePosixPath(pattern).parts)) for pattern in patterns.split()):
                return exposed
    return ""
