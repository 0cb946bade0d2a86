"""Tests for volume.sh and the host cleanup with real mounts, each in a private mount namespace."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.common.refusals import Refusal
from fabfile.storage.volumes.checks import LayoutFeature, VolumeChange, check_layout, parse_layout
from fabfile.storage.volumes.model import parse_volume_listing
from tests.support.hosts.fake_programs import script_file
from tests.support.hosts.script_host import SCRIPTS
from tests.support.hosts.volume_hosts import can_mount
from tests.support.refusals import refused

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")

_PRELUDE = """
set -eu
root=$1 script=$2 scripts=$3
volume() { dash "$script" "$root" "$@"; }
refused() { code=0; volume "$@" <"$root/backup" || code=$?; [ "$code" = 3 ]; }
mkdir -p "$root/var/lib/nexus-volumes/data" "$root/share" "$root/new/sub"
echo precious >"$root/share/file"
echo new >"$root/new/file"
chown 1000:1001 "$root/new"
tar -czf "$root/backup" -C "$root/new" .
cd "$root/var/lib/nexus-volumes"
"""
_DISK = "mount -t tmpfs -o size=4m,mode=755 disk data; echo old >data/file; echo old >data/.hidden\n"
_SMALL_ROOT = 'mount -t tmpfs -o size=16k small .; cd "$root"; cd var/lib/nexus-volumes; mkdir data\n'


def run(tmp_path: Path, steps: str, script: Path = SCRIPTS / "volume.sh") -> list[str]:
    """Run shell steps in the volumes directory, and check that the share outside it is unchanged."""
    root = tmp_path / "odd \\ root"
    argv = ["unshare", "--mount", "dash", "-xc", _PRELUDE + steps, "test", str(root), str(script), str(SCRIPTS)]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert {p.name: p.read_text() for p in (root / "share").iterdir()} == {"file": "precious\n"}
    return result.stdout.splitlines()


@pytest.mark.parametrize(
    ("setup", "feature"),
    [
        ('at="data/a b\nc"; mkdir "$at"; mount --bind "$root/share" "$at"', LayoutFeature.MOUNT),
        ('touch data/file; mount --bind "$root/share/file" data/file', LayoutFeature.MOUNT),
        ('rmdir data; ln -s "$root/share" data', LayoutFeature.SYMLINK),
        ("rmdir data; ln -s /nowhere data", LayoutFeature.SYMLINK),
    ],
)
def test_nested_mount_or_symlink_is_refused(tmp_path: Path, setup: str, feature: LayoutFeature) -> None:
    steps = f"""{setup}
    mkdir .incoming-data-x data.old
    refused drop data; refused retire data k; refused commit data x k; refused unpack data y
    [ "$(echo *)" = "data data.old" ]
    volume layout data"""
    findings = parse_layout(run(tmp_path, steps))
    assert findings[0].feature is feature
    for change in VolumeChange:
        with refused(Refusal.VOLUME_LAYOUT_UNSAFE, naming=("data", "w1", findings[0].path)):
            check_layout("data", "w1", findings, change)


def test_leftovers_with_a_mount_are_not_deleted(tmp_path: Path) -> None:
    """Neither by volume.sh nor by the host cleanup, also if the volumes directory is a symlink."""
    steps = """
    mkdir -p .removing-data/m data/m "$root/proc/self" plain
    mount --bind "$root/share" .removing-data/m; mount --bind "$root/share" data/m; ln -s "$root/share" link
    refused clean data
    cd ..; mv nexus-volumes moved; ln -s moved nexus-volumes
    cat /proc/self/mountinfo >"$root/proc/self/mountinfo"
    . "$scripts/clean/head.sh"; . "$scripts/clean/volumes.sh"
    volumes delete >&2; ls -A moved"""
    assert run(tmp_path, steps) == [".removing-data", "data", "link"]


@pytest.mark.parametrize("source", ["data", "data/sub"])
def test_source_of_another_volumes_bind_mount_is_refused(tmp_path: Path, source: str) -> None:
    steps = f"""mkdir data/sub live other
    mount --bind {source} live; mount --bind "$root/share" other; volume layout data"""
    [finding] = parse_layout(run(tmp_path, steps))
    assert (finding.feature, Path(finding.path).name) == (LayoutFeature.LINKED, "live")
    with refused(Refusal.VOLUME_LAYOUT_UNSAFE, naming=finding.path):
        check_layout("data", "w1", [finding], VolumeChange.REMOVE)


@pytest.mark.parametrize(
    "setup",
    [
        "mkdir data/sub other/m; mount --bind data/sub other/m",
        'mount --bind data "$root/new/sub"',
        'mount -t tmpfs disk data; mkdir data/sub; mount --bind data/sub "$root/new/sub"',
        'mount --bind "$root/share" "$root/new/sub"; mount --bind "$root/new" data',
        'mkdir -p "$root/new/data/m"; mount --bind "$root/share" "$root/new/data/m"; mount --bind "$root/new" .',
    ],
    ids=["into another volume", "exported", "exported from a disk", "in its source", "in the source of all volumes"],
)
def test_mount_that_reaches_volume_by_another_path_is_refused(tmp_path: Path, setup: str) -> None:
    [finding] = parse_layout(run(tmp_path, f"mkdir other; {setup}; volume layout data | grep -vx disk"))
    assert finding.feature is LayoutFeature.OVERLAP
    assert Path(finding.path).name in ("m", "sub")
    for change in VolumeChange:
        with refused(Refusal.VOLUME_LAYOUT_UNSAFE, naming=finding.path):
            check_layout("data", "w1", [finding], change)


def test_docker_mount_and_source_of_disk_are_not_reported(tmp_path: Path) -> None:
    steps = """
    mkdir -p ../docker/volumes/nexus-data/_data data2 disk
    mount --bind data ../docker/volumes/nexus-data/_data; mount --bind data2 "$root/new/sub"; volume layout data
    mount -t tmpfs disk "$root/new"; mount --bind "$root/new" disk; volume layout disk"""
    assert run(tmp_path, steps) == ["disk"]


def test_host_cleanup_spares_empty_directories_in_mount(tmp_path: Path) -> None:
    steps = """
    mkdir -p "$root/etc/caddy/sites" "$root/proc/self"; mount --bind "$root/new" "$root/etc/caddy/sites"
    cat /proc/self/mountinfo >"$root/proc/self/mountinfo"
    . "$scripts/clean/head.sh"; . "$scripts/clean/files.sh"
    remove_if_empty /etc/caddy; [ -d "$root/new/sub" ]"""
    assert run(tmp_path, steps) == ["left /etc/caddy: it is or contains a mount point"]


def test_host_cleanup_spares_mount_in_state_directory(tmp_path: Path) -> None:
    steps = """
    state=$root/var/lib/nexus; mkdir -p "$state/share" "$state/store" "$root/proc/self"; touch "$state/.lock"
    mount --bind "$root/share" "$state/share"; cat /proc/self/mountinfo >"$root/proc/self/mountinfo"
    . "$scripts/clean/head.sh"; eval "$(sed '$d' "$scripts/clean/main.sh")"
    remove_state >&2; ls -A "$state"
    """
    assert run(tmp_path, steps) == ["share"]


def test_old_source_with_mount_is_not_deleted(tmp_path: Path) -> None:
    steps = """
    mkdir -p ../nexus-releases/web; cd ../nexus-releases/web; mkdir -p mounted/uploads old b c; echo shop >.app
    mount --bind "$root/share" mounted/uploads
    dash "$scripts/service/prune-sources.sh" "$root" shop >&2
    [ -d mounted ]; [ ! -e old ]"""
    run(tmp_path, steps)


def test_volume_on_dedicated_disk_is_restored(tmp_path: Path) -> None:
    """An old copy that fits nowhere else stays on the disk. It is left out of backups, and can be listed and removed."""
    steps = """
    volume unpack data x <"$root/backup" >&2; volume commit data x replaced-1 >&2
    mountpoint -q data; [ "$(cat data/file) $(stat -c %u:%g data)" = "new 1000:1001" ]
    [ "$(cat data/.nexus-ops/data.replaced-1/.hidden)" = old ]
    [ "$(volume pack data | tar -tz | sort | xargs)" = "./ ./file ./sub/" ]
    volume list; volume drop data.replaced-1; refused drop data
    [ "$(ls -A data | xargs)" = "file sub" ]"""
    _, (disk, copy) = parse_volume_listing("w1", run(tmp_path, _SMALL_ROOT + _DISK + steps))
    assert (disk.name, disk.mounted, copy.name) == ("data", True, "data.replaced-1")
    assert 3 << 20 < disk.free < 4 << 20


@pytest.mark.parametrize("crash_at", [2, 3, 4, 5])
def test_interrupted_restore_leaves_one_complete_version(tmp_path: Path, crash_at: int) -> None:
    """The script is killed at its nth `mv`, which moves only one of several entries."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "mv").write_text(
        f'#!/bin/sh\necho >>{tmp_path}/calls\n[ "$(wc -l <{tmp_path}/calls)" = {crash_at} ] || exec /bin/mv "$@"\n'
        f'[ "$1" != -t ] || /bin/mv "$1" "$2" "$3"\nkill -9 "$(cat {tmp_path}/pid)"; exit 1\n'
    )
    (programs / "mv").chmod(0o755)
    steps = f"""
    volume unpack data x <"$root/backup" >&2
    if sh -c 'echo $$ >{tmp_path}/pid; exec dash "$@"' sh "$script" "$root" commit data x k; then exit 1; fi
    volume clean data; [ ! -e .exchange-data ]
    find data -type f -printf '%P ' -exec cat {{}} ';' | sort"""
    old = [".hidden old", "file old"]
    expected = old if crash_at == 2 else [*(f".nexus-ops/data.k/{line}" for line in old), "file new"]
    assert run(tmp_path, _DISK + steps, script_file("volume", tmp_path, programs)) == expected


def test_restore_to_a_disk_copies_attributes_without_the_hosts_chown_and_chmod(tmp_path: Path) -> None:
    for name in ("chown", "chmod"):
        (tmp_path / name).symlink_to("/bin/false")
    steps = """
    chown 7:8 data; chmod 2750 data; volume unpack data x <"$root/backup" >&2; volume commit data x k >&2
    stat -c '%u:%g %a' data.k data"""
    assert run(tmp_path, _DISK + steps, script_file("volume", tmp_path, tmp_path)) == ["7:8 2750", "1000:1001 755"]


def test_restore_is_refused_if_disk_is_not_mounted(tmp_path: Path) -> None:
    assert run(tmp_path, "touch .disk-data; refused unpack data x; volume layout data") == ["disk-missing"]


def test_symlinks_planted_by_a_service_are_not_followed(tmp_path: Path) -> None:
    steps = """
    mkdir "$root/data.k" "$root/.incoming-data-x"; ln -s "$root" data/.nexus-ops
    refused unpack data y; volume clean data; volume drop data.k
    [ -d "$root/data.k" ]; [ -d "$root/.incoming-data-x" ]
    rm data/.nexus-ops; mkdir data/.nexus-ops
    for link in data.k .ready-data .incoming-data-x; do ln -s "$root/share" "data/.nexus-ops/$link"; done
    refused commit data x k; volume clean data; volume list"""
    _, directories = parse_volume_listing("w1", run(tmp_path, _DISK + steps))
    assert [directory.name for directory in directories] == ["data"]
