"""Test that secret files belong to the service's user and are unreadable for other users."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from nexus_agents.worker.files import secret_owner
from nexus_agents.worker.images import users
from nexus_agents.worker.units.service import render_unit
from tests.unit.agents.worker.units.test_service import argv, spec, values

# A fake Docker whose image has `USER $IMAGE_USER`.
DOCKER = """#!/bin/sh
case $1 in image) echo "$IMAGE_USER" ;; cp) tar -C "${0%/*}" -c passwd ;; esac
"""


@pytest.fixture
def staged(tmp_path: Path) -> Path:
    directory = tmp_path / "web.files" / "secrets"
    directory.mkdir(parents=True)
    for name, value in (("KEY", "a\nb\n"), ("PASSWORD", "hunter2")):
        (directory / name).write_text(value)
        (directory / name).chmod(0o444)
    return directory


def permissions(directory: Path) -> list[tuple[int, int]]:
    return [(path.stat().st_uid, path.stat().st_mode & 0o777) for path in sorted(directory.iterdir())]


@pytest.mark.linux
def test_command_gets_private_copies_of_secrets(staged: Path, tmp_path: Path) -> None:
    [line] = values(render_unit(spec(secrets_digest="ab")), "ExecStartPre")
    (copies := tmp_path / "copies").mkdir()
    paths = {"/run/.secrets": str(staged), "/run/nexus-svc-web.secrets": str(copies)}
    subprocess.run([paths.get(word, word) for word in argv(line)], check=True)
    assert permissions(copies) == [(os.getuid(), 0o400)] * 2
    assert (copies / "KEY").read_text() == "a\nb\n"


@pytest.mark.linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may change owners")
@pytest.mark.parametrize(
    ("user", "image_user", "uid", "password_mode"),
    [("1000:5", "app", 1000, 0o400), (None, "app:app", 70, 0o400), ("root", "", 0, 0o400), (None, "", 0, 0o444)],
)
def test_container_user_owns_secret_files(
    staged: Path, monkeypatch: pytest.MonkeyPatch, user: str | None, image_user: str, uid: int, password_mode: int
) -> None:
    run = staged.parent.parent
    (run / "passwd").write_text("root:x:0:0::/:/bin/sh\napp:x:70:71::/:/bin/sh\n")
    (run / "docker").write_text(DOCKER)
    (run / "docker").chmod(0o755)
    monkeypatch.setattr(users, "DOCKER", str(run / "docker"))
    monkeypatch.setattr(secret_owner, "RUNTIME_DIR", str(run))
    monkeypatch.setenv("IMAGE_USER", image_user)
    line = values(render_unit(spec(image="x", user=user, secrets_digest="ab")), "ExecStartPre")[-1]
    command = argv(line.removeprefix("-"))
    assert secret_owner.main(command[command.index("secret-owner") + 1 :]) == 0
    assert permissions(staged) == [(uid, 0o400), (uid, password_mode)]
