"""Find service settings that are equivalent to root on the host, for the plan, the importer and deploy keys.

Capabilities, devices and supplementary groups are flagged unless they are known to be safe. Mounts are matched against the
system's directories instead, because an application's data can be anywhere else.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

from .spec import NetworkMode, ServiceSpec, VolumeMount
from .volumes import VOLUMES_DIRECTORY

_ROOT_NAMES = ("root", "0")
_CLUSTER_ACCOUNT = re.compile(r"caddy|consul|consul-api|nexus-(alerts|metrics|orchestrator)")
# The group in `user` is usually the application's own, so only these are flagged there. The numbers are the IDs that
# Debian's base-passwd assigns to disk, kmem, sudo and shadow.
_PRIVILEGED_GROUP = re.compile(
    rf"{_CLUSTER_ACCOUNT.pattern}|admin|disk|docker|incus-admin|kmem|libvirt|lxd|microk8s|shadow|sudo|wheel|0*(6|15|27|42)"
)
# Names and their IDs in base-passwd, and the IDs of regular users. Other system groups, such as docker, have a different ID
# on each host.
_SAFE_GROUP = re.compile(
    r"lp|mail|dialout|cdrom|audio|www-data|video|plugdev|users|nogroup|render|kvm|7|8|20|24|29|33|44|46|100|[1-9]\d{3,}"
)
# Docker's default set, then the capabilities that only affect scheduling, limits or the container's own namespaces.
_SAFE_CAPABILITY = re.compile(
    r"AUDIT_WRITE|CHOWN|DAC_OVERRIDE|FOWNER|FSETID|KILL|MKNOD|NET_BIND_SERVICE|NET_RAW|SETFCAP|SETGID|SETPCAP|SETUID"
    r"|SYS_CHROOT|BLOCK_SUSPEND|IPC_LOCK|IPC_OWNER|LEASE|NET_ADMIN|NET_BROADCAST|SYS_NICE|SYS_RESOURCE|WAKE_ALARM"
)
# Any other name can be a disk: LVM and udev create names freely. ttyS0 is the console of most virtual machines.
_SAFE_DEVICE = re.compile(
    r"/dev/(null|zero|full|u?random|hwrng|fuse|kvm|kfd|ppp|log|(nvidia|apex_)[a-z0-9-]*|(video|media|ttyUSB|ttyACM|ttyAMA)\d+"
    r"|(net|dri|accel|snd|dvb|v4l|serial|shm|mqueue|hugepages)(/.*)?)"
)


@dataclass(frozen=True, slots=True)
class _MountRule:
    """Host paths that expose something. Both `paths` and `safe` are glob patterns, separated by spaces.

    A mount matches if it is one of `paths`, is inside one or contains one, unless it is one of `safe` or is inside one.
    """

    exposes: str
    paths: str
    safe: str = ""

    def matches(self, source: PurePosixPath) -> bool:
        def overlapping(patterns: str) -> Iterator[PurePosixPath]:
            # `map` stops at the shorter path, so this matches ancestors as well as descendants.
            parsed = map(PurePosixPath, patterns.split())
            return (pattern for pattern in parsed if all(map(fnmatchcase, source.parts, pattern.parts)))

        is_safe = any(len(pattern.parts) <= len(source.parts) for pattern in overlapping(self.safe))
        return any(overlapping(self.paths)) and not is_safe


# These also apply to read-only mounts, which do not prevent reading a token or connecting to a socket.
_ANY_MOUNT_RULES = (
    _MountRule(
        "the container runtime",
        "/run/docker* /run/containerd /run/buildkit /run/podman /run/crio /run/k3s /run/libvirt /run/lxd* /run/incus "
        "/run/snapd* /var/lib/docker /var/lib/containerd /var/lib/containers /var/lib/incus /var/lib/lxd /var/lib/kubelet "
        "/var/lib/rancher /var/snap/docker /var/snap/lxd /var/snap/microk8s",
    ),
    _MountRule(
        "systemd's control sockets",
        "/run/systemd /run/dbus /run/user /run/udev /run/initctl",
        safe="/run/systemd/journal /run/systemd/resolve /run/udev/data",
    ),
    _MountRule(
        "the cluster's credentials and data",
        "/etc/nexus /etc/consul.d /etc/caddy /run/nexus* /run/consul* /run/caddy /run/credentials /var/lib/consul "
        "/var/lib/caddy /var/lib/nexus /var/lib/nexus-alerts /var/lib/nexus-balancer /var/lib/nexus-displaced "
        "/var/lib/nexus-orchestrator /var/lib/nexus-router /var/lib/nexus-snapshots /var/lib/nexus-worker "
        "/var/lib/nexus-backups /var/cache/nexus-*",
    ),
    _MountRule(
        "a socket of a system service or an administrator's session",
        "/run/supervisor.sock /run/fail2ban /run/lvm /run/screen /run/tailscale /tmp/ssh-* /tmp/tmux-*",
    ),
    _MountRule(
        "login credentials",
        "/etc/shadow* /etc/gshadow* /etc/ssh /root/.* /home/*/.ssh /var/lib/cloud /run/cloud-init",
    ),
    _MountRule("the host's memory", "/swapfile /swap.img"),
    _MountRule(
        "the host's processes",
        "/proc",
        safe="/proc/*info /proc/*stat /proc/diskstats /proc/loadavg /proc/uptime /proc/version /proc/pressure /proc/net",
    ),
    # Before version 25, Docker leaves the file systems below a read-only mount writable.
    _MountRule("kernel settings", "/sys/fs/bpf /sys/kernel/debug /sys/kernel/tracing /sys/firmware/efi"),
)
_WRITABLE_MOUNT_RULES = (
    _MountRule(
        "files that root runs or trusts",
        "/etc /root /boot /efi /vmlinuz* /initrd.img* /bin /sbin /lib /lib32 /lib64 /libx32 /usr /snap /nix /opt/containerd "
        "/run/systemd /run/udev /run/sudo /var/spool/cron /var/spool/anacron /var/cache/apt /var/cache/debconf "
        "/var/cache/apparmor /var/cache/ldconfig /var/lib/apt /var/lib/dkms /var/lib/dpkg /var/lib/pam /var/lib/polkit-1 "
        "/var/lib/snapd /var/lib/sudo /var/lib/systemd /var/lib/ucf",
        safe="/usr/share/fonts /usr/share/nginx /usr/share/GeoIP /usr/share/elasticsearch /usr/src/app",
    ),
    _MountRule(
        "an administrator's startup files",
        "/home/*/.* /home/*/bin",
        safe="/home/*/.cache /home/*/.config/* /home/*/.local/share/*",
    ),
    _MountRule(
        "an administrator's startup files",
        "/home/*/.config/systemd /home/*/.config/environment.d /home/*/.config/fish /home/*/.config/git "
        "/home/*/.local/share/systemd /home/*/.local/share/bash-completion",
    ),
    # Root follows symlinks in these. The last three patterns match the parent directory but not the services' data in it.
    _MountRule(
        "directories that root writes to",
        f"/var/lib/nexus-releases /var/lib/nexus-static {VOLUMES_DIRECTORY}/.* /var/lib/private/.lock /var/log/wtmp",
    ),
    _MountRule("kernel settings", "/proc /sys"),
)


@dataclass(frozen=True, slots=True)
class RootAccess:
    """A root-equivalent setting: its `key` in services.yml, the offending `value`, and what that value allows."""

    key: str
    value: str
    effect: str

    @property
    def message(self) -> str:
        return f"{self.value} {self.effect}; treat this service as root on the host, or remove the setting"


def find_root_access(service: ServiceSpec) -> Iterator[RootAccess]:
    """Yield each setting that can give the service control of its host."""
    user, _, group = (service.user or "").partition(":")
    if service.image is None and user in _ROOT_NAMES:
        yield RootAccess("user", user, "runs the command with the host's root account")
    elif service.image is None and _CLUSTER_ACCOUNT.fullmatch(user):
        yield RootAccess("user", user, "runs the command with an account that holds the cluster's credentials")
    elif _PRIVILEGED_GROUP.fullmatch(group) or (service.image is None and group in _ROOT_NAMES):
        yield RootAccess("user", group, "is a privileged group")
    for name in service.options.group_add:
        if not _SAFE_GROUP.fullmatch(name):
            yield RootAccess("group_add", name, "can be a privileged group on the host, such as docker or disk")
    for volume in service.volumes:
        if exposed := describe_mount_exposure(volume):
            yield RootAccess("volumes", volume.source, f"exposes {exposed}")
    for path in service.home_paths:
        if (
            service.user
            and user not in _ROOT_NAMES
            and (exposed := describe_mount_exposure(VolumeMount(source=path, target=path, read_only=True)))
        ):
            yield RootAccess("working_dir", path, f"exposes {exposed}")
    for name in service.options.cap_add:
        if not _SAFE_CAPABILITY.fullmatch(name):
            yield RootAccess("cap_add", name, "lets the container act on its whole host")
        elif name == "NET_ADMIN" and service.network == NetworkMode.HOST:
            yield RootAccess("cap_add", name, "with network: host lets the container change the host's firewall and routes")
        elif name == "NET_RAW" and service.network == NetworkMode.HOST:
            yield RootAccess("cap_add", name, "with network: host lets the container capture other services' secrets")
    for device in (entry.partition(":")[0] for entry in service.options.devices):
        if not _SAFE_DEVICE.fullmatch(device):
            yield RootAccess("devices", device, "can give raw access to the host's disks, memory or console")


def describe_mount_exposure(volume: VolumeMount) -> str:
    """Return what a mount of a host path exposes, or an empty string."""
    if volume.is_named:
        return ""
    if volume.source == "/":
        return "the host's entire file system"
    source = PurePosixPath(re.sub(r"^/var/run(?=/|$)", "/run", volume.source))  # /var/run is a link to /run
    if source.is_relative_to("/dev") and not _SAFE_DEVICE.fullmatch(volume.source):
        return "devices that can be the host's disks or memory"
    if source.name in ("docker.sock", "containerd.sock", "podman.sock"):
        return "the container runtime"
    rules = _ANY_MOUNT_RULES if volume.read_only else _ANY_MOUNT_RULES + _WRITABLE_MOUNT_RULES
    return next((rule.exposes for rule in rules if rule.matches(source)), "")
