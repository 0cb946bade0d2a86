"""Test the HTTP/2 probe against Caddy."""

from __future__ import annotations

import json
import subprocess
import time
from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.common.h2c import parse_status
from nexus_agents.common.probes import Target, probe
from tests.support.caddy.binaries import newest_in_cache
from tests.support.local_servers import free_ports


@pytest.mark.parametrize(
    ("block", "status"),
    [
        (b"\x88", 200),
        (b"\x3f\xe1\x1f\x8d", 404),
        (b"\x48\x03302", 302),
        (b"\x48\x82\x64\x02", 302),
        (b"\x00\x07:status\x03418", 418),
    ],
)
def test_status_is_read_in_every_encoding(block: bytes, status: int) -> None:
    assert parse_status(block) == status


@pytest.mark.parametrize("block", [b"", b"\x48", b"\x40\x7f", b"\x48\x81\xff"])
def test_invalid_header_block_is_refused(block: bytes) -> None:
    with pytest.raises(ValueError, match=r"unpack|literal"):
        parse_status(block)


@pytest.mark.slow
def test_probe_uses_http_2(tmp_path: Path) -> None:
    [port] = free_ports(1)
    respond = {"handler": "static_response", "status_code": "{http.request.uri.query.status}"}
    route = {"match": [{"vars": {"{http.request.proto}": ["HTTP/2.0"]}}], "handle": [respond]}
    server = {"listen": [f"127.0.0.1:{port}"], "protocols": ["h1", "h2c"], "routes": [route]}
    (config := tmp_path / "caddy.json").write_text(
        json.dumps({"admin": {"disabled": True}, "apps": {"http": {"servers": {"s": server}}}})
    )
    target = Target(address="127.0.0.1", port=port, timeout=10, h2c=True)
    with subprocess.Popen([newest_in_cache(tmp_path), "run", "--config", config], env={"HOME": str(tmp_path)}) as caddy:
        try:
            while not probe(target).passed:
                assert caddy.poll() is None
                time.sleep(0.05)
            for status in (200, 201, 302, 404, 410, 503):
                result = probe(replace(target, path=f"/{'x' * 300}?status={status}"))
                assert result.passed if status < 400 else result.output.endswith(f": {status}")
        finally:
            caddy.kill()
