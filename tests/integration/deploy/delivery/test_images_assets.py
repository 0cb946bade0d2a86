"""Tests for extracting assets from images on a worker, with a real SSH server and a fake Docker."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.model.service import Published
from fabfile.config.services import parser
from fabfile.deploy.delivery.images import extract_assets
from fabfile.deploy.progress_views import ConsoleProgress
from fabfile.session.context import Session
from fabfile.session.ssh import host_call
from tests.support.hosts.fake_programs import script_with_fakes
from tests.support.hosts.loopback_sshd import make_remote, sshd
from tests.support.messages import make_spec

_DOCKER = """#!/bin/sh
here=${0%/*}
case "$1 $2" in
  "image inspect") grep -qx "$5" "$here/has" ;;
  "pull --quiet") [ "$3" != x:gone ] || { echo "manifest unknown" >&2; exit 1; }; echo "$3" >>"$here/has" ;;
esac
"""


class RecordingProgress(ConsoleProgress):
    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def done(self, host: str, text: str) -> None:
        self.lines.append(f"{host} {text}")

    def failed(self, host: str, text: str) -> None:
        self.lines.append(f"{host} FAILED {text}")


def test_assets_are_extracted_and_missing_image_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An image is pulled only if the worker lacks it. A failed pull is reported and does not stop the deploy."""
    (tmp_path / "docker").write_text(_DOCKER)
    (tmp_path / "program").write_text(f"import sys; open('{tmp_path}/log', 'a').write(' '.join(sys.argv[1:]) + '\\n')\n")
    (tmp_path / "docker").chmod(0o755)
    (tmp_path / "has").write_text("x:1\n")
    monkeypatch.setattr(host_call, "AGENT_ZIPAPP", str(tmp_path / "program"))
    monkeypatch.setattr(host_call, "load_shell_script", lambda name: script_with_fakes(name, tmp_path))
    services = parser.parse_services("services: {web: {image: 'x:2', port: 8080, assets: /a}}", Path("services.yml"))
    progress = RecordingProgress()
    with sshd() as server:
        server.shell = ("env", f"PATH={tmp_path}:/usr/bin:/bin", "sh", "-c")
        remote = make_remote(server, tmp_path)
        host = remote.host
        worker = Host(host.name, host.ssh, ("worker",), port=host.port, user=host.user, key=host.key)
        cluster = Cluster("c", (worker,), tmp_path / "hosts.yml", tmp_path, "c", ssh=remote.cluster.ssh)
        with Session(cluster) as session:
            for before in ("x:1", "x:gone"):
                published = Published(services={"web": make_spec(image=before, assets="/a")})
                extract_assets(session, services, [worker], published, progress)
    assert (tmp_path / "log").read_text().splitlines() == ["assets web x:1 /a", "assets web x:2 /a", "assets web x:2 /a"]
    expected = ("extracted the assets of web", "FAILED web: x:gone: manifest unknown; skipped")
    assert progress.lines == [f"{host.name} {line}" for line in expected]
