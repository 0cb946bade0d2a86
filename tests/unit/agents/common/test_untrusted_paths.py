"""Test that root never leaves a directory through a symlink, even one that appears meanwhile."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import pytest

from nexus_agents.common.untrusted_paths import change_owner, renew_ctime, walk


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    for name in ("outside/secret", "volume/sub/file", "volume/sub/ignored", "volume/ignored/file"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for name, target in {"link": "outside", "sub/link": "outside/secret", "dangling": "missing"}.items():
        (tmp_path / "volume" / name).symlink_to(tmp_path / target)
    return tmp_path / "volume"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")
def test_links_change_owner_but_their_targets_do_not(volume: Path) -> None:
    """An administrator may have made the volume itself a symlink."""
    (volume.parent / "alias").symlink_to(volume)
    change_owner(str(volume.parent / "alias"), 1000, 50, ["ignored"])
    changed = {str(p.relative_to(volume.parent)) for p in volume.parent.rglob("*") if p.lstat().st_uid == 1000}
    assert changed == {
        f"volume{name}" for name in ("", "/sub", "/sub/file", "/sub/ignored", "/sub/link", "/link", "/dangling")
    }


def test_directory_that_becomes_a_link_during_the_walk_is_not_entered(volume: Path) -> None:
    names = []
    for _, name, _ in walk(str(volume), []):
        names.append(name)
        if name == "sub":
            (volume / "sub").rename(volume.parent / "moved")
            (volume / "sub").symlink_to(volume.parent / "outside")
    assert ("sub" in names, "secret" in names) == (True, False)


def test_ctime_is_renewed_only_inside_the_volume(volume: Path) -> None:
    inside, outside = volume / "sub/file", volume.parent / "outside/secret"
    before, untouched = inside.stat(), outside.stat()
    while inside.stat().st_ctime_ns == before.st_ctime_ns:  # the kernel's clock is coarse
        renew_ctime(str(volume), "./sub/file")
    for path in ("./link/secret", "./sub/link"):
        with contextlib.suppress(OSError):
            renew_ctime(str(volume), path)
    assert (inside.stat().st_mtime_ns, outside.stat().st_ctime_ns) == (before.st_mtime_ns, untouched.st_ctime_ns)
