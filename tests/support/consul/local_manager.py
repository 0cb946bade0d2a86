"""A manager connection to a local Consul server, without SSH."""

from __future__ import annotations

import http.client
import threading
from types import SimpleNamespace
from typing import Any

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster


class LocalManager:
    """A connection to a manager. Requests fail while `down` is set, and block while `responsive` is clear."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        self.cluster, self._port, self.host, self.is_disconnected = cluster, port, cluster.host("m1"), False
        self.token, self.http, self.journal, self.closed, self.down = "master", self, list[str](), 0, False
        self.is_disconnected = False
        self.responsive = threading.Event()
        self.responsive.set()

    def request(self, method: str, target: str, body: str | None, headers: dict[str, str]) -> Any:
        assert headers == {"X-Consul-Token": "master"}
        assert self.responsive.wait(60)
        if self.down:
            raise HostError("m1", "connection refused on port 8500")
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        connection.request(method, target, body)
        response = connection.getresponse()
        return SimpleNamespace(status=response.status, headers=dict(response.getheaders()), body=response.read())

    def run(self, argv: list[str], **_: object) -> None:
        self.journal.append(argv[-1])

    def close(self) -> None:
        self.closed += 1
