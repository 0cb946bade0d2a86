"""Tests for scripts/host/update.sh, with a fake apt-get."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from fabfile.operations.hosts.maintenance.model import PackageStatus, parse_package_status
from tests.support.hosts.fake_programs import script_file
from tests.support.hosts.script_host import SHELLS, make_root, tree

pytestmark = pytest.mark.parametrize("shell", SHELLS)
LISTS_LOCKED = "E: Could not get lock /var/lib/apt/lists/lock. It is held by process 7 (apt-get)"
DPKG_LOCKED = "dpkg: error: dpkg frontend lock was locked by another process with pid 7"
APT = """echo "apt-get $* $DEBIAN_FRONTEND" >>{log}
case "$*" in
  *--simulate*)
    echo "Reading package lists..."; echo "Inst bash [5.1] (5.2 Debian:12/stable [amd64])"; echo "Conf bash (5.2)" ;;
  update*) [ "$(grep -c update {log})" -ge 3 ] || {{ echo '{message}' >&2; exit 100; }} ;;
esac"""
MAPS = "7f10-7f20 r-xp 00000000 08:01 5          /usr/lib/x86_64-linux-gnu/libc.so.6"


def run(shell: str, directory: Path, verb: str, **programs: str) -> subprocess.CompletedProcess[bytes]:
    root, bin_dir = directory / "root", directory / "bin"
    if not root.exists():
        make_root(root)
    bin_dir.mkdir(exist_ok=True)
    defaults = {
        "apt-get": APT.format(log=directory / "log", message=LISTS_LOCKED),
        "sleep": f"echo sleep $1 >>{directory}/log",
    }
    for name, body in {**defaults, **programs}.items():
        (bin_dir / name).write_text(f"#!/bin/sh\n{body}\n")
        (bin_dir / name).chmod(0o755)
    path = script_file("update", directory, bin_dir)
    argv = [shell, str(path), str(root), verb]
    return subprocess.run(argv, env={"HOME": "/"}, capture_output=True, check=False, timeout=60)


def log(directory: Path) -> list[str]:
    return (directory / "log").read_text().splitlines()


def process(root: Path, pid: int, maps: str, cgroup: str) -> None:
    (root / f"proc/{pid}").mkdir(parents=True)
    (root / f"proc/{pid}/maps").write_text(f"{maps}\n")
    (root / f"proc/{pid}/cgroup").write_text(f"{cgroup}\n")


def test_look_lists_updates_and_changes_nothing(shell: str, tmp_path: Path) -> None:
    """`fetched_at` is 0 if the package lists were never fetched."""
    make_root(tmp_path / "root")
    before = tree(tmp_path / "root")
    status = parse_package_status("w1", run(shell, tmp_path, "inspect").stdout)
    assert ([package.name for package in status.updates], status.fetched_at, status.stale_units) == (["bash"], 0.0, ())
    assert tree(tmp_path / "root") == before


def test_failed_fetch_does_not_update_fetch_time(shell: str, tmp_path: Path) -> None:
    """APT's daily job touches the `partial` directory even if it fails."""
    lists = make_root(tmp_path / "root") / "var/lib/apt/lists"
    (lists / "partial").mkdir(parents=True)
    (lists / "x_Packages").touch()
    fetched_at = int((lists / "x_Packages").stat().st_ctime)
    os.utime(lists / "partial", (fetched_at + 200 * 86400,) * 2)
    assert parse_package_status("w1", run(shell, tmp_path, "inspect").stdout).fetched_at == fetched_at


def test_refresh_waits_for_apt_lock(shell: str, tmp_path: Path) -> None:
    result = run(shell, tmp_path, "refresh")
    assert (result.returncode, result.stderr) == (0, b"")
    assert [line for line in log(tmp_path) if "simulate" not in line] == [
        "apt-get update -qq ",
        "sleep 5",
        "apt-get update -qq ",
        "sleep 5",
        "apt-get update -qq ",
    ]


def test_unreachable_apt_source_is_reported_as_warning(shell: str, tmp_path: Path) -> None:
    apt = APT.format(
        log=tmp_path / "log", message="Ign:1 x\nW: Failed to fetch http://x  Connection refused\nW: Some failed"
    )
    status = parse_package_status("w1", run(shell, tmp_path, "refresh", **{"apt-get": apt}).stdout)
    assert (status.warning, len(status.updates)) == ("Failed to fetch http://x  Connection refused", 1)


def test_os_without_apt_is_reported_as_unsupported(shell: str, tmp_path: Path) -> None:
    make_root(tmp_path / "root")
    (tmp_path / "root/etc/os-release").write_text('ID=alpine\nPRETTY_NAME="Alpine Linux v3.20"\n')
    (tmp_path / "bin").mkdir()
    for name in ("sed", "tr"):
        (tmp_path / "bin" / name).symlink_to(f"/usr/bin/{name}")
    path = script_file("update", tmp_path, tmp_path / "bin", alone=True)
    argv = [f"/usr/bin/{shell}", str(path), str(tmp_path / "root"), "refresh"]
    result = subprocess.run(argv, capture_output=True, check=True)
    assert parse_package_status("w1", result.stdout) == PackageStatus(unsupported_os="Alpine Linux v3.20")


def test_units_running_replaced_files_are_listed_once(shell: str, tmp_path: Path) -> None:
    """Covers cgroup v1 and v2. Current files, memfds, login sessions and containers are ignored."""
    root = make_root(tmp_path / "root")
    replaced = f"{MAPS} (deleted)"
    process(root, 1, replaced, "0::/init.scope")
    process(root, 10, replaced, "0::/system.slice/cron.service")
    process(root, 11, replaced, "9:pids:/x\n1:name=systemd:/docker/0a/system.slice/cron.service")
    process(root, 12, replaced, "0::/system.slice/system-getty.slice/getty@tty1.service")
    process(root, 13, MAPS, "0::/system.slice/ssh.service")
    process(root, 14, "7f10-7f20 r-xp 00000000 00:01 5   /memfd:x (deleted)", "0::/system.slice/ssh.service")
    process(root, 15, replaced, "0::/user.slice/user-0.slice/session-3.scope")
    process(root, 16, replaced, "0::/system.slice/docker-0a.scope")
    process(root, 17, replaced, "0::/nexus.slice/nexus-svc-web.service")
    assert parse_package_status("w1", run(shell, tmp_path, "inspect").stdout).stale_units == (
        "cron.service",
        "getty@tty1.service",
        "nexus-svc-web.service",
    )


def test_upgrade_runs_in_transient_unit(shell: str, tmp_path: Path) -> None:
    """A previous upgrade may still hold the unit name."""
    log_call = f"echo ${{0##*/}} $* >>{tmp_path}/log"
    assert run(shell, tmp_path, "start", **{"systemctl": f"{log_call}; exit 1", "systemd-run": log_call}).returncode == 0
    stop, reset, start = log(tmp_path)
    assert (stop, reset) == ("systemctl stop nexus-update.service", "systemctl reset-failed nexus-update.service")
    assert start.endswith(f"/bin/sh {tmp_path}/root/run/nexus-update.sh {tmp_path}/root upgrade")


def test_upgrade_first_completes_interrupted_dpkg_run(shell: str, tmp_path: Path) -> None:
    """dpkg does not wait for its lock, so the script retries. Any other error is fatal."""
    (make_root(tmp_path / "root") / "var/lib/dpkg/updates").mkdir(parents=True)
    assert run(shell, tmp_path, "upgrade", dpkg="exit 9").returncode == 0
    [upgrade] = log(tmp_path)
    assert upgrade == (
        "apt-get -y --with-new-pkgs -o DPkg::Lock::Timeout=900 -o Dpkg::Options::=--force-confold upgrade noninteractive"
    )
    (tmp_path / "log").unlink()
    (tmp_path / "root/var/lib/dpkg/updates/0001").touch()
    dpkg = f"echo dpkg >>{tmp_path}/log; [ $(grep -c dpkg {tmp_path}/log) -ge 2 ] || {{ echo '{DPKG_LOCKED}' >&2; exit 2; }}"
    assert run(shell, tmp_path, "upgrade", dpkg=dpkg).returncode == 0
    assert log(tmp_path) == ["dpkg", "sleep 5", "dpkg", upgrade]
    (tmp_path / "log").unlink()
    assert run(shell, tmp_path, "upgrade", dpkg="echo 'error processing package x'; exit 1").returncode == 1
    assert not (tmp_path / "log").exists()
