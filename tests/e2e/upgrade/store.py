"""A service with a volume, whose note shows which data has survived an upgrade."""

from __future__ import annotations

from tests.e2e.support.instances import http_get, instance
from tests.e2e.support.lab import Lab

STORE = {
    "command": ["busybox", "httpd", "-f", "-p", "8090", "-h", "/srv/data"],
    "port": 8090,
    "volumes": [{"source": "data", "target": "/srv/data", "backup": {"every": "1d", "keep": "7d", "live": True}}],
}
WRITE = ("service.exec", "store", "--", "sh", "-c")


def served_note(lab: Lab) -> str:
    return http_get(lab, instance(lab, "store"), "/note").strip()
