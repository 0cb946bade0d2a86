"""Tests for scripts/host/boot.sh, which prints an ID that changes whenever a machine or container starts."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.common.scripts import load_shell_script
from tests.support.hosts.script_host import SHELLS

pytestmark = pytest.mark.parametrize("shell", SHELLS)


def boot(shell: str, root: Path | str) -> str:
    result = subprocess.run(
        [shell, "-s", "--", str(root)], input=load_shell_script("boot"), text=True, capture_output=True, check=True
    )
    assert result.stderr == ""
    return result.stdout


def test_boot_id_changes_with_kernel_boot_id_and_pid_1_start_time(shell: str, tmp_path: Path) -> None:
    """Both are needed: a container shares its host's kernel, and a machine's PID 1 may start at the same tick every boot."""
    (tmp_path / "proc/sys/kernel/random").mkdir(parents=True)
    (tmp_path / "proc/1").mkdir()
    outputs = set()
    for kernel, tick in (("a", 1), ("b", 1), ("b", 700)):
        (tmp_path / "proc/sys/kernel/random/boot_id").write_text(f"{kernel}\n")
        fields = " ".join(map(str, range(4, 22)))
        (tmp_path / "proc/1/stat").write_text(f"1 (sys) temd 0 0) S {fields} {tick} 23 24\n")
        outputs.add(boot(shell, tmp_path))
    assert outputs == {"a:1\n", "b:1\n", "b:700\n"}


def test_boot_id_is_stable_without_reboot(shell: str) -> None:
    assert boot(shell, "") == boot(shell, "")
