"""Tests for the probe, apply and fault scripts on hosts with noexec mounts."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fabfile.chaos.runner import drivers
from fabfile.deploy.plan.diff import diff_host
from fabfile.session.facts.manifest import Manifest
from tests.support.hosts.script_host import (
    SHELLS,
    ScriptResult,
    apply,
    file,
    make_root,
    manifest_paths,
    probe,
    read_content,
    sha256_hex,
    state_dir,
    unpack,
)

CONSUL, HCL = "/usr/local/bin/consul", "/etc/consul.d/consul.hcl"
ACCEPTS = b"#!/bin/sh\nexit 0\n"
REJECTS = b"#!/bin/sh\necho unknown key\nexit 1\n"
Mount = Callable[[Path], Path]


@pytest.fixture
def noexec() -> Iterator[Mount]:
    """Yield a function that mounts a noexec tmpfs on a directory until the test ends."""
    mounted: list[Path] = []

    def mount(directory: Path) -> Path:
        directory.mkdir(parents=True, exist_ok=True)
        argv = ["mount", "-t", "tmpfs", "-o", "noexec,mode=755", "nexus-test", str(directory)]
        if os.getuid() != 0 or subprocess.run(argv, capture_output=True, check=False).returncode:
            pytest.skip("needs root and permission to mount a tmpfs")
        mounted.append(directory)
        return directory

    yield mount
    for directory in reversed(mounted):
        subprocess.run(["umount", "-l", str(directory)], check=True)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return make_root(tmp_path / "root")


def deploy(shell: str, root: Path, desired: Manifest, directory: Path) -> ScriptResult:
    return apply(shell, unpack(diff_host("h1", desired, probe(shell, root, *manifest_paths(desired))), directory), root)


@pytest.mark.parametrize("shell", SHELLS)
def test_probe_reports_innermost_noexec_mount(shell: str, root: Path, noexec: Mount) -> None:
    assert probe(shell, root).noexec == {}
    var = noexec(root / "var")
    (var / "lib").mkdir()
    assert probe(shell, root).noexec == {"/var/lib/dpkg": str(var)}
    local = noexec(root / "usr/local")
    mounts = probe(shell, root).noexec
    assert mounts == {"/var/lib/dpkg": str(var), "/usr/local/bin": str(local)}
    subprocess.run(["mount", "-o", "remount,exec", str(local)], check=True)
    assert probe(shell, root).noexec == {"/var/lib/dpkg": str(var)}


@pytest.mark.parametrize("shell", SHELLS)
def test_probe_follows_symlink_into_noexec_mount(shell: str, root: Path, noexec: Mount) -> None:
    """A mount point that is only a string prefix of the path must not match."""
    noexec(root / "usr/local/b")
    assert probe(shell, root).noexec == {}
    elsewhere = noexec(root / "opt")
    (root / "usr/local/bin").symlink_to(elsewhere)
    assert probe(shell, root).noexec == {"/usr/local/bin": str(elsewhere)}


@pytest.mark.parametrize("shell", SHELLS)
def test_config_validation_works_with_noexec_store(shell: str, root: Path, noexec: Mount, tmp_path: Path) -> None:
    """Covers a new binary, an existing binary with a new configuration, and a rejected configuration."""
    (noexec(root / "var") / "lib").mkdir()
    first = Manifest(files=(file(CONSUL, ACCEPTS, "0755"), file(HCL, b"a = 1\n")))
    assert deploy(shell, root, first, tmp_path / "in1").code == 0
    second = Manifest(files=(first.files[0], file(HCL, b"a = 2\n")))
    assert deploy(shell, root, second, tmp_path / "in2").code == 0
    assert read_content(root, HCL) == b"a = 2\n"
    blob = state_dir(root) / "store" / sha256_hex(ACCEPTS)
    before = blob.stat().st_ctime_ns
    assert deploy(shell, root, first, tmp_path / "in3").code == deploy(shell, root, second, tmp_path / "in4").code == 0
    assert blob.stat().st_ctime_ns == before  # the ledger records the ctime, which a hard-linked binary shares
    third = Manifest(files=(file(CONSUL, REJECTS, "0755"), file(HCL, b"a = 3\n")))
    result = deploy(shell, root, third, tmp_path / "in5")
    assert result.failed == "/etc/consul.d failed consul validation; nothing was changed"
    assert result.lines_with_prefix("log") == ["unknown key"]
    assert (read_content(root, CONSUL), read_content(root, HCL)) == (ACCEPTS, b"a = 2\n")
    assert not list(root.rglob("*.nexus-new-*"))
    assert (state_dir(root) / "store" / sha256_hex(REJECTS)).is_file()


@pytest.mark.parametrize("shell", SHELLS)
def test_fault_script_runs_from_noexec_tmp(shell: str, tmp_path: Path, noexec: Mount) -> None:
    received = noexec(tmp_path / "tmp")
    argv = [shell, "-c", drivers.RECEIVE_SCRIPT, "nexus-fault", "a", "b"]
    result = subprocess.run(
        argv,
        input=b'echo "armed $# $0"\n',
        capture_output=True,
        check=True,
        env={**os.environ, "TMPDIR": str(received)},
    )
    assert result.stdout.startswith(f"armed 2 {received}/".encode())
    assert not list(received.iterdir())
