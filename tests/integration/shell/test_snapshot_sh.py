"""Tests for scripts/manager/snapshot.sh and orchestrator.sh, run on a temporary root."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from fabfile.common.scripts import load_shell_script
from tests.support.hosts.fake_programs import script_file
from tests.support.hosts.script_host import SHELLS, make_root

pytestmark = pytest.mark.parametrize("shell", SHELLS)
CONSUL = """#!/bin/sh
[ "$1 $2" = "snapshot save" ] && grep -qx token "${3#-token-file=}" || { echo "Permission denied" >&2; exit 1; }
echo state >"$4"
chmod 666 "$4"  # like Consul, regardless of the umask
"""
SYSTEMCTL = """#!/bin/sh
echo "${0##*/} $*" >>"$(dirname "$0")/calls"
case "$*" in "stop nexus-orchestrator-undo.timer" | reset-failed*) exit 1 ;; esac  # the unit does not exist
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = make_root(tmp_path / "root")
    (path / "usr/local/bin").mkdir(parents=True)
    (path / "usr/local/bin/consul").write_text(CONSUL)
    (path / "usr/local/bin/consul").chmod(0o755)
    (path / "etc/nexus").mkdir()
    (path / "etc/nexus/secret-snapshot-token").write_text("token\n")
    return path


def run(shell: str, root: Path, *args: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    argv = [shell, "-c", load_shell_script("snapshot"), "snapshot.sh", str(root), *args]
    return subprocess.run(argv, input=stdin, capture_output=True, timeout=60, check=False)


def snapshot_names(root: Path) -> list[str]:
    return sorted(os.listdir(root / "var/lib/nexus-snapshots"))


def test_snapshot_is_stored_privately_and_can_be_listed_and_read(shell: str, root: Path) -> None:
    taken = run(shell, root, "take", "scheduled", "3")
    assert (taken.returncode, taken.stderr) == (0, b"")
    (name,) = snapshot_names(root)
    assert re.fullmatch(r"\d{8}T\d{6}Z-[\w-]+-scheduled\.snap", name)
    assert taken.stdout.decode() == f"{name}\n"
    directory = root / "var/lib/nexus-snapshots"
    assert (directory.stat().st_mode & 0o777, (directory / name).stat().st_mode & 0o777) == (0o700, 0o600)
    assert run(shell, root, "list").stdout.decode().split()[:2] == [name, "6"]
    assert run(shell, root, "get", name).stdout == b"state\n"


def test_oldest_snapshots_are_pruned_per_kind(shell: str, root: Path) -> None:
    for number in range(5):
        assert run(shell, root, "store", f"2026010{number}T000000Z-deploy.snap", "2", "1", stdin=b"x").returncode == 0
    assert run(shell, root, "store", "20250101T000000Z-restore.snap", "2", "1", stdin=b"x").returncode == 0
    assert snapshot_names(root) == [
        "20250101T000000Z-restore.snap",
        "20260103T000000Z-deploy.snap",
        "20260104T000000Z-deploy.snap",
    ]


def test_interrupted_snapshot_is_retried(shell: str, root: Path) -> None:
    fail_twice = """
echo >>"$0.calls"
[ "$(wc -l <"$0.calls")" -gt 2 ] || { echo half >"$4"; echo "connection reset by peer" >&2; exit 1; }
"""
    (root / "usr/local/bin/consul").write_text(CONSUL.replace("\n", fail_twice, 1))
    name = run(shell, root, "take", "scheduled", "3").stdout.decode().strip()
    assert (snapshot_names(root), run(shell, root, "get", name).stdout) == ([name], b"state\n")


def test_snapshot_is_stored_unencrypted_if_age_fails(shell: str, root: Path, tmp_path: Path) -> None:
    """For example, the disk fills up during encryption. The lab tests use the real age."""
    (tmp_path / "age").write_text("#!/bin/sh\necho age-encryption.org/v1; exit 1\n")
    (tmp_path / "age").chmod(0o755)
    argv = [shell, str(script_file("snapshot", tmp_path, tmp_path)), str(root), "take", "scheduled", "3", "age1x"]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=True)
    assert "stored unencrypted" in result.stderr
    assert [run(shell, root, "get", name).stdout for name in snapshot_names(root)] == [b"state\n"]


def test_incomplete_or_refused_snapshot_is_not_stored(shell: str, root: Path) -> None:
    broken = run(shell, root, "store", "20260101T000000Z-deploy.snap", "2", "10", stdin=b"x")
    assert (broken.returncode, broken.stderr) == (3, b"the snapshot upload is incomplete\n")
    (root / "etc/nexus/secret-snapshot-token").write_text("another\n")
    refused = run(shell, root, "take", "scheduled", "3")
    assert (refused.returncode, refused.stderr) == (3, b"failed to take a snapshot: Permission denied\n")
    assert snapshot_names(root) == []


@pytest.mark.parametrize("name", ["../../../etc/passwd", "x", "2/../../../../etc/passwd", "20260101T000000Z-none.snap"])
def test_get_refuses_invalid_or_unknown_name(shell: str, root: Path, name: str) -> None:
    result = run(shell, root, "get", name)
    assert result.returncode != 0
    assert result.stdout == b""


def test_list_without_snapshots_is_empty(shell: str, root: Path) -> None:
    result = run(shell, root, "list")
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")


def orchestrator(shell: str, directory: Path, root: Path, *args: str) -> subprocess.CompletedProcess[str]:
    programs = directory / "programs"
    programs.mkdir(exist_ok=True)
    for name in ("systemctl", "systemd-run"):
        (programs / name).write_text(SYSTEMCTL)
        (programs / name).chmod(0o755)
    argv = [shell, str(script_file("orchestrator", directory, programs)), str(root), *args]
    return subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)


def test_hold_arms_restart_timer_before_stopping_orchestrator(shell: str, root: Path, tmp_path: Path) -> None:
    """On a host without an orchestrator, it does nothing."""
    assert orchestrator(shell, tmp_path, root, "hold", "600").returncode == 0
    assert not (tmp_path / "programs/calls").exists()
    (root / "etc/systemd/system").mkdir(parents=True)
    (root / "etc/systemd/system/nexus-orchestrator.service").touch()
    assert orchestrator(shell, tmp_path, root, "hold", "600").returncode == 0
    assert orchestrator(shell, tmp_path, root, "resume").returncode == 0
    calls = [re.sub(r" --?\S+", "", line) for line in (tmp_path / "programs/calls").read_text().splitlines()]
    assert calls == [
        "systemctl stop nexus-orchestrator-undo.timer",
        "systemctl reset-failed nexus-orchestrator-undo.service",
        "systemd-run systemctl start nexus-orchestrator.service",
        "systemctl is-active nexus-orchestrator-undo.timer",
        "systemctl stop nexus-orchestrator.service",
        "systemctl start nexus-orchestrator.service",
        "systemctl stop nexus-orchestrator-undo.timer",
    ]


def test_stored_epochs_are_printed_and_can_be_set(shell: str, root: Path, tmp_path: Path) -> None:
    """`memory` prints one line each for the orchestrator, the worker and the balancer."""
    assert orchestrator(shell, tmp_path, root, "state").stdout == "\n\n\n\n"
    (root / "var/lib/nexus-worker").mkdir()
    (root / "var/lib/nexus-worker/assignments.json").write_text('{"epoch":\n7}')
    assert orchestrator(shell, tmp_path, root, "epoch", "107").returncode == 0
    epoch = root / "var/lib/nexus-orchestrator/epoch"
    assert epoch.read_text() == "107\n"
    if os.geteuid() == 0:  # the orchestrator's user owns an existing directory, and must be able to read the new file
        os.chown(epoch.parent, 65534, 65534)
        assert orchestrator(shell, tmp_path, root, "epoch", "108").returncode == 0
        assert (epoch.stat().st_uid, epoch.stat().st_gid) == (65534, 65534)
        epoch.with_suffix(".new").symlink_to(tmp_path / "victim")
        orchestrator(shell, tmp_path, root, "epoch", "109")
        assert not (tmp_path / "victim").exists()
    assert orchestrator(shell, tmp_path, root, "state").stdout == f'{epoch.read_text()}{{"epoch":7}}\n\n\n'
