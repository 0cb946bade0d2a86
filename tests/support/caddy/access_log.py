"""Write lines as they are in Caddy's access log."""

from __future__ import annotations

import json


def log_line(at: float, path: str = "/", status: int = 200, seconds: float = 0.01, service: str = "web") -> bytes:
    headers = {"User-Agent": ["Mozilla/5.0 " * 12], "Accept": ["text/html," * 14], "Cookie": ["REDACTED"]}
    client = {"remote_ip": "198.18.0.9", "remote_port": "40000", "client_ip": "198.18.0.9", "proto": "HTTP/2.0"}
    tls = {"resumed": False, "version": 772, "cipher_suite": 4865, "proto": "h2", "server_name": "web.test"}
    entry = {
        "level": "info",
        "ts": at,
        "logger": "http.log.access.nexus",
        "msg": "handled request",
        "request": {**client, "method": "GET", "host": "web.test", "uri": path, "headers": headers, "tls": tls},
        "bytes_read": 0,
        "user_id": "",
        "duration": seconds,
        "size": 1234,
        "status": status,
        "resp_headers": {"Content-Type": ["text/html; charset=utf-8"], "Date": ["Fri, 08 Jan 2027 12:00:00 GMT"]},
        "uuid": "0b1f6c0e-7a3c-4d0e-9c55-2f4f3f1f8a11",
        "service": service,
        "upstream": "198.18.1.2:8080",
    }
    return json.dumps(entry, separators=(",", ":")).encode() + b"\n"
