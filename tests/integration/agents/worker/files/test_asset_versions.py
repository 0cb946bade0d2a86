"""Test merging the assets of several versions in a real directory, and extracting them from images."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.__main__ import main
from nexus_agents.common.versioned_assets import RETENTION
from nexus_agents.worker.files import asset_versions, assets
from nexus_agents.worker.images import pulls
from nexus_agents.worker.images.pulls import Pull, render_pull_unit
from nexus_agents.worker.lifecycle import InstanceHistory, Unit, evaluate
from nexus_agents.worker.units.service import render_unit
from tests.unit.agents.worker.test_agent import spec
from tests.unit.agents.worker.units.test_service import split_words, values

SPEC = spec(revision="r2", image="r.test/web:2", assets="/srv/assets")


def file_writer(files: Mapping[str, str]) -> Callable[[Path], None]:
    """Return a function that writes `files` to a directory. The content `> TARGET` creates a symlink."""

    def fill(directory: Path) -> None:
        for name, content in files.items():
            path = directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if content.startswith("> "):
                path.symlink_to(content[2:])
            else:
                path.write_text(content)

    return fill


class AssetStore:
    """One service's asset directory. Versions are named by letters, and `used` lists those that instances use."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.used = directory, ""

    def add_version(self, key: str, image: str = "", **files: str) -> None:
        names = {name.replace("__", "/").replace("_", "."): content for name, content in files.items()}
        asset_versions.import_version(
            self.directory, key, image or f"sha256:{key}", file_writer(names), lambda k: k in self.used
        )

    def visible_files(self, key: str) -> dict[str, str]:
        """Return the files that an instance of version `key` sees."""
        merged = self.directory / key / "all"
        return {str(p.relative_to(merged)): p.read_text() for p in sorted(merged.rglob("*")) if p.is_file()}


@pytest.fixture
def store(tmp_path: Path) -> AssetStore:
    return AssetStore(tmp_path / "web")


@pytest.mark.linux
def test_special_files_of_an_image_are_removed(store: AssetStore) -> None:
    asset_versions.import_version(store.directory, "a", "sha256:a", lambda path: os.mkfifo(path / "pipe"), lambda _: False)
    assert not list(store.directory.rglob("pipe"))


@pytest.mark.linux
def test_each_version_has_files_of_all_versions(store: AssetStore) -> None:
    """Files of later versions are added to the existing directory, because it is mounted."""
    store.add_version("a", app_1_js="old", css__app_1_js="old")
    mounted = (store.directory / "a/all").stat().st_ino
    store.add_version("b", app_2_js="new", css__app_2_js="new")
    both = {"app.1.js": "old", "app.2.js": "new", "css/app.1.js": "old", "css/app.2.js": "new"}
    assert store.visible_files("a") == store.visible_files("b") == both
    assert (store.directory / "a/all").stat().st_ino == mounted


@pytest.mark.linux
def test_own_file_wins_on_name_conflict(store: AssetStore) -> None:
    """For example, another version's manifest would break the program that reads it."""
    store.add_version("a", manifest="a", only_1_js="a")
    store.add_version("b", manifest="b")
    store.add_version("a", manifest="a", only_1_js="a")
    assert store.visible_files("a") == {"manifest": "a", "only.1.js": "a"}
    assert store.visible_files("b") == {"manifest": "b", "only.1.js": "a"}


@pytest.mark.linux
def test_last_three_and_used_versions_are_retained(store: AssetStore) -> None:
    """A pruned version's files and directories are removed everywhere. A version that is imported again counts as new."""
    store.used = "a"
    for key in "abcd":
        store.add_version(key, **{f"{key}__app_1_js": key})
    assert store.visible_files("d") == {f"{key}/app.1.js": key for key in "abcd"}
    store.used = ""
    store.add_version("b")
    store.add_version("e", e__app_1_js="e")
    assert store.visible_files("e") == store.visible_files("b") == {"b/app.1.js": "b", "d/app.1.js": "d", "e/app.1.js": "e"}
    assert sorted(path.name for path in (store.directory / "e/all").iterdir()) == ["b", "d", "e"]


@pytest.mark.linux
def test_only_versioned_assets_are_shared_until_they_expire(store: AssetStore) -> None:
    store.add_version("a", app_1_js="a", dump_sql="a")
    store.add_version("b", app_2_js="b")
    both, later = {"app.1.js", "app.2.js"}, time.time() + RETENTION + 1
    for now, used, expected in ((time.time(), "", both), (later, "a", both), (later, "", {"app.2.js"})):
        asset_versions.expire_versions(store.directory, used.__contains__, now)
        assert store.visible_files("b").keys() == expected


@pytest.mark.linux
def test_moved_tag_replaces_files_of_its_version(store: AssetStore) -> None:
    """The spec is unchanged, but the image is new."""
    store.add_version("a", "sha256:1", app="old", gone="old")
    store.add_version("a", "sha256:2", app="new")
    assert store.visible_files("a") == {"app": "new"}


@pytest.mark.linux
def test_interrupted_import_is_completed_by_next_call(store: AssetStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Interrupt before each file system change in turn. A running instance never loses any of its files."""
    store.add_version("a", app="a", a_1_js="a")
    calls = ("mkdir", "unlink", "rename", "replace", "write_text")
    for steps in range(60):
        remaining = [steps]

        def interruptible(call: Callable[..., Any], remaining: list[int] = remaining) -> Callable[..., Any]:
            def change(*args: Any, **kwargs: Any) -> Any:
                if remaining[0] == 0:
                    raise KeyboardInterrupt
                remaining[0] -= 1
                return call(*args, **kwargs)

            return change

        with monkeypatch.context() as patched:
            for name in calls:
                patched.setattr(Path, name, interruptible(getattr(Path, name)))
            try:
                store.add_version("b", app="b", b__b_1_js="b")
            except KeyboardInterrupt:
                pass
            else:
                break
        assert {"app": "a", "a.1.js": "a"}.items() <= store.visible_files("a").items()
        store.add_version("b", app="b", b__b_1_js="b")
        assert store.visible_files("a") == {"a.1.js": "a", "app": "a", "b/b.1.js": "b"}
        assert store.visible_files("b") == {"a.1.js": "a", "app": "b", "b/b.1.js": "b"}
        shutil.rmtree(store.directory / "b")
    assert steps > 10


@pytest.mark.linux
def test_symlinks_in_image_are_not_followed_on_host(store: AssetStore, tmp_path: Path) -> None:
    """Nothing is written, read or made readable through them. Regular files become world-readable, without setuid."""
    outside = tmp_path / "outside"
    outside.mkdir(mode=0o700)
    (outside / "secret").write_text("x")
    (outside / "secret").chmod(0o600)
    store.add_version("a", deep=f"> {outside}", file=f"> {outside}/secret")
    store.add_version("b", deep__evil_1_js="b", file__x_1_js="b", tool="b")
    store.add_version("a")
    assert [path.name for path in outside.iterdir()] == ["secret"]
    assert [(outside / name).stat().st_mode & 0o777 for name in ("", "secret")] == [0o700, 0o600]
    assert (store.directory / "a/all/deep").is_symlink()
    assert (store.directory / "b/all/deep/evil.1.js").read_text() == "b"
    fresh = tmp_path / "fresh"
    file_writer({"in/tool": "x"})(fresh)
    (fresh / "in/tool").chmod(0o4700)
    (fresh / "in").chmod(0o700)
    asset_versions._make_world_readable(fresh)
    assert [(fresh / name).stat().st_mode & 0o7777 for name in ("in", "in/tool")] == [0o755, 0o755]


# The `assets` subcommand and its unit

# A fake Docker. The file `container` represents the container, and `cp` copies from the `image` directory.
_DOCKER = """#!/bin/sh
here=${0%/*}
echo "$*" >>"$here/log"
case $1 in
  image) [ -d "$here/image" ] || { echo "Error: No such image: $5" >&2; exit 1; }; echo sha256:1 ;;
  create) : >"$here/container" ;;
  rm) rm -f "$here/container" ;;
  cp) from=$here/image/${3#*:}
      [ -d "$from" ] || { echo "Error response from daemon: Could not find the file ${3#*:} in container x" >&2; exit 1; }
      cp -a "$from" "$4" ;;
esac
"""


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "docker").write_text(_DOCKER)
    (tmp_path / "docker").chmod(0o755)
    (tmp_path / "image/srv/assets").mkdir(parents=True)
    (tmp_path / "image/srv/assets/app.js").write_text("x")
    monkeypatch.setattr(assets, "DOCKER", str(tmp_path / "docker"))
    monkeypatch.setattr(assets, "UNIT_DIR", str(tmp_path))
    monkeypatch.setattr(asset_versions, "ASSETS_DIR", str(tmp_path / "assets"))
    monkeypatch.setattr(os, "umask", lambda _: 0)
    return tmp_path


@pytest.mark.linux
def test_assets_are_extracted_once_without_running_image(host: Path) -> None:
    for _ in range(2):
        assert main(["assets", "web", "r.test/web:2", "/srv/assets"]) == 0
    [(source, target)] = asset_versions.mounts(SPEC)
    assert ([path.name for path in Path(source).iterdir()], target) == (["app.js"], "/srv/assets")
    verbs = [line.split()[0] for line in (host / "log").read_text().splitlines()]
    assert verbs == ["image", "rm", "create", "cp", "rm", "image"]
    assert not (host / "container").exists()


@pytest.mark.linux
def test_failed_extraction_prints_reason_and_removes_container(host: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["assets", "web", "r.test/web:2", "/srv/aszets"]) == 1
    assert capsys.readouterr().err == "cannot extract assets: directory /srv/aszets not found in the image\n"
    assert not (host / "container").exists()
    shutil.rmtree(host / "image")
    assert main(["assets", "web", "r.test/web:2", "/srv/assets"]) == 1
    assert capsys.readouterr().err == "cannot extract assets: Error: No such image: r.test/web:2\n"


def test_assets_are_mounted_read_only() -> None:
    """A one-off run gets the same mount, and a service without assets gets none."""
    [(source, _)] = asset_versions.mounts(SPEC)
    mount = f"type=bind,source={source},target=/srv/assets,readonly"
    assert mount in split_words(values(render_unit(SPEC), "ExecStart")[0].removeprefix(":"))
    assert asset_versions.mounts(replace(SPEC, name="web.release")) == asset_versions.mounts(SPEC)
    assert asset_versions.mounts(spec()) == []


def test_pull_unit_extracts_assets_after_pull(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pull's timeout therefore applies, and errors are written to the pull's output file."""
    monkeypatch.setattr(pulls, "AGENTS_COMMAND", (sys.executable, "-c", "import sys; sys.exit(' '.join(sys.argv[1:]))"))
    monkeypatch.setattr(pulls, "RUNTIME_DIR", str(tmp_path))
    assert len(values(render_pull_unit(replace(SPEC, assets=None)), "ExecStart")) == 1
    _, line = values(render_pull_unit(replace(SPEC, name="web.release")), "ExecStart")
    argv = list(split_words(line.removeprefix(":")))
    assert subprocess.run(argv, capture_output=True, check=False).returncode == 1
    assert (tmp_path / "web.release.pull").read_text() == "assets web r.test/web:2 /srv/assets\n"


def test_changed_assets_path_starts_new_pull() -> None:
    """Otherwise a mistyped path would be retried forever after it was corrected in services.yml."""

    def verb(pull: Pull) -> str | None:
        step = evaluate("web", SPEC, Unit(None, "inactive"), None, InstanceHistory(), 1000.0, pull).step
        return step.verb if step else None

    assert verb(Pull("r.test/web:2 /srv/aszets", "failed", "directory /srv/aszets not found in the image")) == "pull"
    assert verb(Pull(pulls.pull_target(SPEC), "failed")) is None
    assert verb(Pull(pulls.parse_pull_target(render_pull_unit(SPEC)), "ready")) == "start"
