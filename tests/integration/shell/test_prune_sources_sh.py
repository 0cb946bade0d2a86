"""Tests for scripts/service/prune-sources.sh."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.script_host import SCRIPTS, SHELLS

pytestmark = pytest.mark.parametrize("shell", SHELLS)


def prune(shell: str, root: Path, store: str, existing: str, *needed: str) -> set[str]:
    """Create the `existing` directories, run the script, and return those that remain."""
    directory = root / "var/lib" / store
    for path in existing.split():
        (directory / path).mkdir(parents=True)
        (directory / path).with_name(".app").write_text("shop-staging\n" if path.startswith("other/") else "shop\n")
    subprocess.run([shell, SCRIPTS / "service/prune-sources.sh", root, "shop", *needed], check=True, capture_output=True)
    return {str(path.relative_to(directory)) for path in directory.glob("*/*") if path.is_dir()}


def test_only_needed_and_running_sources_remain(shell: str, tmp_path: Path) -> None:
    units = tmp_path / "run/systemd/system"
    units.mkdir(parents=True)
    (units / "nexus-svc-web.2.service").write_text("BindReadOnlyPaths=/var/lib/nexus-releases/web/b:/run/source\n")
    existing = "web/a web/.a.clone web/b web/c web/.c.clone web/.new web/.incoming gone/a late/.incoming"
    remaining = prune(shell, tmp_path, "nexus-releases", existing, "source/web/a", "source/late/a")
    assert remaining == {"web/a", "web/.a.clone", "web/b", "late/.incoming"}
    assert not (tmp_path / "var/lib/nexus-releases/gone").exists()


def test_unpublished_uploads_of_another_application_remain(shell: str, tmp_path: Path) -> None:
    others = {"other/a", "other/.new", "other/.incoming"}
    assert prune(shell, tmp_path, "nexus-releases", f"web/a {' '.join(others)}") == others


def test_service_is_not_pruned_during_a_fetch(shell: str, tmp_path: Path) -> None:
    (directory := tmp_path / "var/lib/nexus-releases/web").mkdir(parents=True)
    fcntl.flock(fd := os.open(directory, os.O_RDONLY), fcntl.LOCK_EX)
    assert prune(shell, tmp_path, "nexus-releases", "web/.new worker/.new") == {"web/.new"}
    os.close(fd)


def test_linked_static_files_remain_until_the_service_is_removed(shell: str, tmp_path: Path) -> None:
    for service in ("web", "gone"):
        links = tmp_path / "var/lib/nexus-balancer/static" / service
        links.mkdir(parents=True)
        (links / "2").symlink_to(f"/var/lib/nexus-static/{service}/b")
    assert prune(shell, tmp_path, "nexus-static", "web/a web/b web/c gone/b", "static/web/a") == {"web/a", "web/b"}
