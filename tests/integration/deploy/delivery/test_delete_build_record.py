"""Test scripts/python/delete_build_record.py against a fake Docker API on a Unix socket."""

from __future__ import annotations

import socketserver
import subprocess
import sys
import threading
from pathlib import Path

from fabfile.common.scripts import PROGRAMS, load_shell_script


def test_record_is_deleted_over_an_upgraded_connection(tmp_path: Path) -> None:
    path, script, received = str(tmp_path / "docker.sock"), (PROGRAMS / "delete_build_record.py").read_text(), list[bytes]()

    class Docker(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            received.append(b"".join(iter(self.rfile.readline, b"\r\n")))
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\n\r\n")
            self.rfile.read(24)  # the preface
            for _ in ("settings", "headers", "data"):
                received.append(self.rfile.read(int.from_bytes(self.rfile.read(9)[:3], "big")))
            self.wfile.write(bytes.fromhex("000001 01 05 00000001 88"))  # headers that end the stream
            self.rfile.read()

    with socketserver.UnixStreamServer(path, Docker) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        subprocess.run([sys.executable, "-I", "-", path, "abc"], input=script, text=True, timeout=20, check=True)
    upgrade, _, headers, body = received
    assert (upgrade.startswith(b"POST /grpc "), b"/UpdateBuildHistory" in headers) == (True, True)
    assert body == bytes.fromhex("00 00000007 0a03616263 1801")
    assert script in load_shell_script("build-image")
