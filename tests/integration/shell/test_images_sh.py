"""Tests for scripts/service/images.sh, run on a temporary root with a fake Docker."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.support.hosts.fake_programs import script_file
from tests.support.hosts.script_host import SHELLS, ScriptResult, call

pytestmark = pytest.mark.parametrize("shell", SHELLS)
# Images are files in $HAS, with `+` for each slash. A file that contains `used` is an image in use by a container.
_DOCKER = """#!/bin/sh
echo "$*" >>"$LOG"
for last; do :; done
file=$HAS/$(printf %s "$last" | tr / +)
case "$1 $2" in
  "info --format") echo "$STORE" ;;
  "image ls") printf 'i1\\n%s\\ni1\\n' "sha256:$(printf {} | sha256sum | cut -c-64)" ;;
  "load --quiet") touch "$HAS/new:1"; cat "$HAS/../output" ;;
  "info ") [ ! -e "$HAS/../down" ] ;;
  "image inspect") [ "$4" != '{{.Id}}' ] || exec stat -c id-%i- "$file"
    [ "$3" != --format ] || { echo '["a","b"]'; exit 1; }; [ -e "$file" ] ;;
  "image rm") [ -e "$file" ] && ! grep -q used "$file" && rm "$file" ;;
  "pull --quiet") [ -z "$DOCKER_CONFIG" ] || { ls -ld "$DOCKER_CONFIG"/*; cat "$DOCKER_CONFIG/config.json"; } >>"$LOG" ;;
esac
"""


@pytest.fixture
def host(tmp_path: Path) -> Path:
    for directory in ("bin", "has", "run", "etc/nexus/services/shop", "var/lib/nexus-worker/images"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "bin/docker").write_text(_DOCKER)
    (tmp_path / "bin/docker").chmod(0o755)
    return tmp_path


def run(shell: str, host: Path, *args: str, store: str = "[]") -> ScriptResult:
    env = {"HAS": f"{host}/has", "LOG": f"{host}/log", "STORE": store, "DOCKER_CONFIG": ""}
    result = call(shell, script_file("images", host, host / "bin"), host, *args, env=env)
    assert result.code == 0, result.err
    return result


def test_missing_images_and_layers_are_reported(shell: str, host: Path) -> None:
    """The containerd store's blobs are only known from the recorded manifest of an image that still exists."""
    (host / "has/r.test+app:1").touch()
    assert run(shell, host, "missing", "r.test/app:1", "r.test/app:2").lines == ("missing r.test/app:2",)
    assert run(shell, host, "layers").lines == ('["a","b"]',)
    (host / "output").write_text("Loaded image: new:1")
    run(shell, host, "load", "new:1", "{}")
    run(shell, host, "load", "removed:1", '{"layers": []}')
    assert run(shell, host, "layers", store='[["driver-type","io.containerd.snapshotter.v1"]]').lines == ("{}",)


def test_image_that_was_not_unpacked_is_removed_although_docker_succeeds(shell: str, host: Path) -> None:
    (host / "output").write_text("Loaded image: new:1\nError unpacking image new:1: no space left on device")
    env = {"HAS": f"{host}/has", "LOG": f"{host}/log"}
    result = call(shell, script_file("images", host, host / "bin"), host, "load", "new:1", "{}", env=env)
    assert (result.code, "no space left" in result.err, list((host / "has").iterdir())) == (1, True, [])


def test_registry_credentials_exist_only_during_their_pull(shell: str, host: Path) -> None:
    """They are readable only by root. Pulls from other registries use the host's own Docker configuration."""
    logins = '{"auths": {"r.test": {"auth": "aHVzaA=="}}}'
    (host / "etc/nexus/services/shop/r.test.login").write_text(logins)
    run(shell, host, "pull", "r.test/app:1", "r.test")
    log = (host / "log").read_text()
    assert "aHVzaA==" in log
    assert "-rw------- " in log
    assert list((host / "run").iterdir()) == []
    assert [p.name for p in (host / "var/lib/nexus-worker/images").iterdir()] == ["r.test+app:1"]
    (host / "log").unlink()
    run(shell, host, "pull", "other.test/app:1", "other.test")
    assert (host / "log").read_text() == "image inspect other.test/app:1\npull --quiet other.test/app:1\n"


def test_old_managed_images_are_pruned(shell: str, host: Path) -> None:
    """Retained: images that are needed, assigned, in use or unmanaged."""
    managed = host / "var/lib/nexus-worker/images"
    names = ["app:1", "app:2", "app:3", "app:4", "app:5", "r.test:5000+app:1", "db@sha256:0"]
    names += ["db:7@sha256:1", "db:7@sha256:2", "db:7@sha256:3"]
    for name in names:
        (managed / name).touch()
        (host / "has" / name.replace(":7@", "@")).write_text("used" if name == "app:2" else "")
    (host / "has/theirs:1").touch()
    (host / "var/lib/nexus-worker/assignments.json").write_text(json.dumps({"services": {"web": {"image": "app:1"}}}))
    (managed / "db:7").touch()
    (host / "has/db:7@sha256:1").hardlink_to(host / "has/db@sha256:1")
    (host / "has/db:7").hardlink_to(host / "has/db@sha256:1")  # another name of a needed image
    removed = run(shell, host, "prune", "default", "other:1", "app:3", "db:7@sha256:1").lines
    retained = {"app:1", "app:2", "app:3", "db:7", "db:7@sha256:1"}
    assert set(removed) == {f"removed {name.replace('+', '/')}" for name in set(names) - retained}
    assert {p.name for p in managed.iterdir()} == retained
    assert (host / "has/theirs:1").exists()
    (host / "has/app:2").unlink()
    assert run(shell, host, "prune", "default", "app:3", "db:7@sha256:1").lines == ()
    assert not (managed / "app:2").exists()


@pytest.mark.parametrize(("app", "own"), [("default", "web:1"), ("shop", "apps/shop/web:1")])
def test_uploads_of_other_applications_are_not_pruned(shell: str, host: Path, app: str, own: str) -> None:
    for name in ("web:1", "apps+shop+web:1", "apps+shop-staging+web:1"):
        for directory in ("has", "var/lib/nexus-worker/images"):
            (host / directory / f"nexus.invalid+{name}").touch()
    assert run(shell, host, "prune", app).lines == (f"removed nexus.invalid/{own}",)


def test_images_stay_managed_while_docker_is_down(shell: str, host: Path) -> None:
    record = host / "var/lib/nexus-worker/images/app:1"
    record.touch()
    (host / "down").touch()
    call(
        shell,
        script_file("images", host, host / "bin"),
        host,
        "prune",
        "default",
        env={"HAS": f"{host}/has", "LOG": f"{host}/log"},
    )
    assert record.exists()


def test_existing_image_is_not_pulled_or_marked_as_managed(shell: str, host: Path) -> None:
    (host / "has/r.test+app:1").touch()
    run(shell, host, "pull", "r.test/app:1", "r.test")
    assert "pull" not in (host / "log").read_text()
    assert list((host / "var/lib/nexus-worker/images").iterdir()) == []


def test_build_stages_are_retained_for_a_day(shell: str, host: Path) -> None:
    managed = host / "var/lib/nexus-worker/images"
    for name in ("sha256:1", "sha256:2"):
        (managed / name).touch()
        (host / "has" / name).touch()
    os.utime(managed / "sha256:1", (1, 1))
    assert run(shell, host, "prune", "default").lines == ("removed sha256:1",)


@pytest.mark.parametrize(("image", "manifest"), [("r.test/loaded:1", "{}"), ("r.test/unrecorded:1", "")])
def test_additional_name_is_managed_and_has_the_manifest(shell: str, host: Path, image: str, manifest: str) -> None:
    managed = host / "var/lib/nexus-worker/images"
    (managed / "r.test+loaded:1").write_text("{}")
    run(shell, host, "tag", image, "r.test/jobs:1")
    assert (host / "log").read_text() == f"tag {image} r.test/jobs:1\n"
    assert (managed / "r.test+jobs:1").read_text() == manifest


def test_retry_ends_the_back_off_and_restarts_the_waiting_pulls(shell: str, host: Path) -> None:
    (host / "run/nexus-worker").mkdir()
    for name in ("shop.12ab.backoff", "web.env"):
        (host / "run/nexus-worker" / name).touch()
    listing = "nexus-pull-web.service loaded activating auto-restart Image of the service web"
    (host / "bin/systemctl").write_text(f'#!/bin/sh\ncase $* in *=auto-restart*) echo {listing} ;; *) echo "$*" ;; esac\n')
    (host / "bin/systemctl").chmod(0o755)
    assert run(shell, host, "retry").lines == ("restart --no-block nexus-pull-web.service",)
    assert os.listdir(host / "run/nexus-worker") == ["web.env"]
