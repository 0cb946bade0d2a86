"""Tests that the plan and the importer flag the same root-equivalent settings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.services import parser
from fabfile.config.services.warnings import find_service_warnings
from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.model import ProjectFiles
from tests.support.samples.cluster import CLUSTER

FLAG = "root on the host"
READ_ONLY = (
    "/ /etc /run /var /var/run /var/run/docker.sock /run/docker.sock /run/systemd /run/systemd/private /proc /dev /dev/sda "
    "/run/dbus/system_bus_socket /run/containerd/containerd.sock /etc/nexus/tls /var/lib /root /home /home/admin "
    "/proc/self/root /proc/thread-self/root/etc /var/snap/lxd/common/lxd/unix.socket /var/run/libvirt /run/snapd.socket"
)
WRITABLE = (
    "/etc/cron.d /usr /usr/local/bin /sys /var/spool /run/systemd/system /usr/share /var/cache/apt /home/admin/.bashrc "
    "/var/lib/nexus-releases"
)


def flagged_by_plan(entry: dict[str, Any]) -> list[str]:
    """Return the keys that the plan flags."""
    parsed = parser.parse_services(json.dumps({"services": {"web": entry}}), Path("services.yml"))
    return [
        line.split("services.web.")[1].partition(":")[0] for line in find_service_warnings(parsed, CLUSTER) if FLAG in line
    ]


def flagged_by_import(name: str, text: str) -> list[str]:
    result = convert_files({name: text}, ProjectFiles(), {})
    keys = [note.key for note in result.notes if FLAG in note.text]
    assert not keys or "root" in result.text  # the generated file carries the note as a comment
    return keys


@pytest.mark.parametrize(
    ("settings", "keys"),
    [
        *(({"volumes": [f"{path}:/host:ro"]}, ["volumes"]) for path in READ_ONLY.split()),
        *(({"volumes": [f"{path}:/host"]}, ["volumes"]) for path in WRITABLE.split()),
        ({"cap_add": ["cap_sys_admin"]}, ["cap_add"]),
        *(({"devices": [f"/dev/{name}"]}, ["devices"]) for name in ("mem", "zfs", "ng0n1", "uinput", "tty1", "ipmi0")),
        ({"devices": ["/dev/ttyUSB0"], "volumes": ["/usr/share/fonts:/fonts"]}, []),
        ({"group_add": ["docker"]}, ["group_add"]),
        ({"volumes": ["/var/log:/a"]}, ["volumes"]),
        ({"volumes": ["/var/log:/a:ro", "/var/log/app:/b"]}, []),
        ({"volumes": ["/etc/localtime:/etc/localtime:ro", "/srv/etc:/a", "/run/app:/b", "etc:/c", "/home/a/data:/d"]}, []),
        ({"user": "root", "cap_add": ["NET_ADMIN"], "devices": ["/dev/net/tun"], "group_add": ["video"]}, []),
    ],
)
def test_plan_and_importer_flag_same_container_settings(settings: dict[str, Any], keys: list[str]) -> None:
    entry = {"image": "app:1", **settings}
    assert flagged_by_plan(entry) == keys
    assert flagged_by_import("compose.yml", json.dumps({"services": {"web": entry}})) == keys


@pytest.mark.parametrize(
    ("key", "template", "unsafe", "safe"),
    [
        (
            "devices",
            "/dev/{}",
            "vg0/root ubuntu-vg/ubuntu-lv video-vg/lv nvidia-vg/lv dasda ttyS0 vcs1 watchdog input bus/usb unknown",
            "dri dri/renderD128 nvidia0 nvidia-uvm fuse snd video0 ttyACM0 serial/by-id/usb-a net/tun zero",
        ),
        ("group_add", "{}", "0 6 006 42 999 root adm systemd-journal", "44 20 1000 65534 render dialout www-data"),
        ("cap_add", "{}", "CHECKPOINT_RESTORE AUDIT_CONTROL SYSLOG SYS_PACCT", "CHOWN SETUID IPC_LOCK SYS_NICE NET_RAW"),
        (
            "volumes",
            "{0}:{0}:ro",
            "/dev/vg0/root /run/udev /run/user/1000/bus /run/systemd/notify /run/supervisor.sock /srv/a/docker.sock /tmp "
            "/swapfile /root/.aws /proc/kmsg /sys /var/lib/cloud /etc/gshadow /var/lib/nexus-displaced "
            "/var/lib/nexus-router",
            "/dev/shm /dev/dri /run/udev/data /run/postgresql /run/systemd/journal /proc/meminfo /sys/fs/cgroup /sys/class "
            "/etc/ssl/certs /etc/timezone /lib/modules /usr/share/zoneinfo /root/app /var/lib/nexus-volumes",
        ),
        (
            "volumes",
            "{0}:{0}",
            "/usr/local/share /usr/share/zsh /usr/local/go /lib32 /snap /opt /var/lib/systemd /home/a/.config /home/a/bin "
            "/home/a/.config/systemd/user /home/a/.local/bin /home/a/.vimrc /var/lib/nexus-volumes/.exchange-a",
            "/data /mnt/a /opt/app /var/www /var/lib/mysql /var/lib/nexus-data /var/cache/nginx /tmp/app /var/backups/db "
            "/home/a/.config/app /home/a/.cache /home/a/Music /usr/share/nginx/html /var/lib/nexus-volumes/a",
        ),
    ],
    ids=["devices", "groups", "capabilities", "read-only mounts", "writable mounts"],
)
def test_unsafe_values_are_flagged_and_safe_values_are_not(key: str, template: str, unsafe: str, safe: str) -> None:
    for names, flagged in ((unsafe.split(), True), (safe.split(), False)):
        entry = {"image": "app:1", key: [template.format(name) for name in names]}
        assert flagged_by_plan(entry) == [key] * len(names) * flagged


@pytest.mark.parametrize(("user", "keys"), [("1000:6", ["user"]), ("999:999", []), ("1001:0", [])])
def test_privileged_numeric_group_of_container_is_flagged(user: str, keys: list[str]) -> None:
    assert flagged_by_plan({"image": "app:1", "user": user}) == keys


@pytest.mark.parametrize(("user", "keys"), [("root", ["user"]), ("app:docker", ["user"]), ("app:app", [])])
def test_privileged_user_or_group_of_command_is_flagged(user: str, keys: list[str]) -> None:
    assert flagged_by_plan({"command": ["/bin/app"], "user": user}) == keys


def test_network_capabilities_with_host_network_are_flagged() -> None:
    for name in ("NET_ADMIN", "NET_RAW"):
        assert flagged_by_plan({"image": "app:1", "cap_add": [name], "network": "host"}) == ["cap_add"]


@pytest.mark.parametrize(
    "setting",
    [
        "privileged: true",
        "pid: host",
        "cgroup: host",
        "device_cgroup_rules: ['b *:* rwm']",
        "security_opt: [systempaths=unconfined]",
    ],
)
def test_importer_flags_root_equivalent_settings_that_it_drops(setting: str) -> None:
    text = f"services: {{web: {{image: app, {setting}}}}}"
    assert flagged_by_import("compose.yml", text) == [setting.partition(":")[0]]


@pytest.mark.parametrize("user", ["consul", "nexus-orchestrator", "www-data:consul-api"])
def test_cluster_accounts_are_flagged(user: str) -> None:
    assert flagged_by_plan({"command": ["/bin/true"], "user": user}) == ["user"]


@pytest.mark.parametrize("user", [0, "0", "00", "0:0", "app:0"])
def test_numeric_root_user_is_refused_for_command(user: object) -> None:
    with pytest.raises(InputError, match="is numeric"):
        flagged_by_plan({"command": ["/bin/true"], "user": user})


@pytest.mark.parametrize("path", ["//etc", "/run//docker.sock", "/srv/../etc", "/run/./docker.sock"])
def test_non_canonical_mount_path_is_refused(path: str) -> None:
    with pytest.raises(InputError, match="must not contain"):
        flagged_by_plan({"image": "app:1", "volumes": [f"{path}:/host"]})


@pytest.mark.parametrize(("directory", "keys"), [("/home/admin", ["working_dir"]), ("/home/admin/app", [])])
def test_whole_home_as_working_dir_is_flagged(directory: str, keys: list[str]) -> None:
    assert flagged_by_plan({"command": ["/bin/true"], "user": "admin", "working_dir": directory}) == keys


def test_group_of_cluster_account_is_flagged() -> None:
    assert flagged_by_plan({"command": ["/bin/true"], "user": "app:caddy"}) == ["user"]
