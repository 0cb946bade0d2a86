"""Tests for scripts/python/resolve_tag.py against a fake Docker API on a Unix socket."""

from __future__ import annotations

import json
import socketserver
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from nexus_agents.protocol.call_messages import Lookup
from nexus_agents.protocol.codec import from_data
from remote_agents.scripts.python import resolve_tag


class _FakeDocker(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        authorized = self.path == "/distribution/r.test/app:1/json" and self.headers["X-Registry-Auth"] == "me"
        platforms = [{"os": "linux", "architecture": "arm64"}, {"os": "windows", "architecture": "amd64"}]
        body = {"Descriptor": {"digest": "sha256:1"}, "Platforms": platforms} if authorized else {"message": "unauthorized"}
        content = json.dumps(body).encode()
        self.send_response(200 if authorized else 401)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None: ...


def test_each_tag_resolves_to_digest_or_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A login is sent only with its own image."""
    path = str(tmp_path / "docker.sock")

    monkeypatch.setattr(resolve_tag, "SOCKET", path)

    def resolve() -> list[Lookup]:
        return [from_data(Lookup, resolve_tag.main("r.test/app:1", login)) for login in ("me", "")]

    with socketserver.ThreadingUnixStreamServer(path, _FakeDocker) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        assert resolve() == [Lookup("sha256:1", "", ("arm64",)), Lookup(error="unauthorized")]
        server.shutdown()
    (tmp_path / "docker.sock").unlink()
    assert "Docker is unreachable" in str(resolve())
