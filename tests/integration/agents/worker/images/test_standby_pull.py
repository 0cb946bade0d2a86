"""A standby's pull runs the worker's real command, with scripts in place of systemd-run and Docker."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nexus_agents.__main__ import main
from nexus_agents.worker.images import pulls

IMAGE = "r.test/web:2"
_SYSTEMD_RUN = r"""
while [ "$1" != -- ]; do shift; done
script=$(printf %s "$4" | sed 's/\$\$/$/g; s,/usr/bin/docker,docker,g')
shift 4
RUNTIME_DIRECTORY=$PWD exec sh -c "$script" "$@"
"""
_DOCKER = """
[ "$1" = pull ] || exit 1
cat "$DOCKER_CONFIG/config.json" >>logins
if [ -e limited ]; then echo toomanyrequests >&2; exit 1; fi
"""


def test_pull_uses_the_login_and_backs_off_until_a_deploy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, script in (("systemd-run", _SYSTEMD_RUN), ("docker", _DOCKER)):
        (tmp_path / name).write_text(f"#!/bin/sh{script}")
        (tmp_path / name).chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    for directory in ("RUNTIME_DIR", "SERVICES_DIR", "MANAGED_IMAGES_DIR"):
        monkeypatch.setattr(pulls, directory, str(tmp_path))
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/r.test.login").write_text('"r.test"\n')
    (tmp_path / "limited").touch()

    for _ in range(3):
        assert (main(["pull", "shop", IMAGE]), capsys.readouterr().err) == (1, "toomanyrequests\n")
    assert (tmp_path / "logins").read_text() == '"r.test"\n'

    [backoff] = tmp_path.glob("shop.*.backoff")
    backoff.unlink()
    (tmp_path / "limited").unlink()
    assert main(["pull", "shop", IMAGE]) == 0
    assert Path(pulls.image_marker_path(IMAGE)).exists()
