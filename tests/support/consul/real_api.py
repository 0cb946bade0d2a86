"""An API client for a real Consul server on the loopback interface."""

from __future__ import annotations

import http.client
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fabfile.session.ssh.consul_http import HttpResponse
from tests.sim.consul_model.backends import RealConsul, consul_binary


class Api:
    """An HTTP client for Consul. The request in `refuses`, such as `PUT /v1/snapshot`, fails with OSError."""

    def __init__(self, consul: RealConsul) -> None:
        self.port, self.failing_request = consul._ports["http"], ""

    def request(self, method: str, target: str, body: str | bytes | None, headers: Mapping[str, str]) -> HttpResponse:
        if self.failing_request == f"{method} {target}":
            raise OSError("lost")
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)
        try:
            connection.request(method, target, body, {"X-Consul-Token": "", **headers})
            response = connection.getresponse()
            return HttpResponse(response.status, dict(response.getheaders()), response.read())
        finally:
            connection.close()

    def close(self) -> None: ...


@contextmanager
def real_consul(directory: Path, **settings: Any) -> Iterator[RealConsul]:
    """Run a Consul server. NEXUS_TEST_CONSUL selects a binary other than Debian's."""
    binary = os.environ.get("NEXUS_TEST_CONSUL")
    server = RealConsul(Path(binary) if binary else consul_binary(directory), directory, **settings)
    try:
        yield server
    finally:
        server.stop()
