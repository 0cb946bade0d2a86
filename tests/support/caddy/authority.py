"""Run a real ACME server on the loopback interface."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.local_servers import free_ports, wait


def can_listen(address: str) -> bool:
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # an earlier test's connections may be in TIME_WAIT
            probe.bind((address, 80))
            return True
    except OSError:
        return False


@contextmanager
def acme_server(caddy_path: str, directory: Path, site: str = "") -> Iterator[dict[str, Any]]:
    """Run Caddy's `acme_server` and yield its clients' issuer settings. With `site`, every name leads there."""
    [port] = free_ports(1)
    acme_route = {"match": [{"host": ["localhost"]}], "handle": [{"handler": "acme_server"}]}
    server = {"listen": [f"127.0.0.1:{port}"], "routes": [acme_route]}
    apps = {
        "http": {"http_port": free_ports(1)[0], "https_port": port, "servers": {"acme": server}},
        "tls": {"automation": {"policies": [{"issuers": [{"module": "internal"}]}]}},
        "pki": {"certificate_authorities": {"local": {"install_trust": False}}},
    }
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps({"admin": {"disabled": True}, "apps": apps}))
    home = {name: str(directory) for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME")}
    proxy = {"HTTP_PROXY": f"http://{site}:80", "NO_PROXY": "localhost"} if site else {}
    with (directory / "log").open("w") as log:
        argv = [caddy_path, "run", "--config", str(directory / "config.json")]
        process = subprocess.Popen(argv, env={**os.environ, **home, **proxy}, stdout=log, stderr=log)
    root = directory / "caddy/pki/authorities/local/root.crt"
    try:
        wait(lambda: root.exists() and any((directory / "caddy/certificates").rglob("*.crt")))
        yield {"ca": f"https://localhost:{port}/acme/local/directory", "trusted_roots_pem_files": [str(root)]}
    finally:
        process.kill()
        process.wait()
