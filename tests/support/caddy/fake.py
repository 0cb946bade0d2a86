"""A balancer with a fake Caddy and a fake Consul."""

from __future__ import annotations

import base64
import json
import os
import socketserver
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from nexus_agents.balancer.agent import BalancerAgent, LastGoodInput
from nexus_agents.balancer.caddy.admin import CaddyAdmin
from nexus_agents.balancer.publisher import Publisher
from nexus_agents.common.consul import ConsulError
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.network import (
    ClusterHost,
    Endpoint,
    HostHealth,
    InstanceHealth,
    NetworkTable,
    ServiceEntry,
    TableVersion,
)
from nexus_agents.protocol.routes import RouteTable
from nexus_agents.protocol.spec import PortMapping
from tests.support.caddy.config_reader import SETTINGS, resolve_request, route, route_for, walk
from tests.support.kv_views import kv_view

BOTH_UPSTREAMS = "10.0.0.1:8080,10.0.0.2:8080"
INVALID_PATH = "/rejected"  # a valid path that the fake rejects
VALIDATE_SCRIPT = f"#!/bin/sh\nif grep -q {INVALID_PATH}; then echo 'Error: invalid URL escape' >&2; exit 1; fi\n"


class FakeAdminApi(socketserver.ThreadingUnixStreamServer):
    """Caddy's admin API. It rejects configurations that contain a string in `refuses`, by default like VALIDATE_SCRIPT."""

    daemon_threads = True

    def __init__(self, path: str) -> None:
        self.running: dict[str, Any] = {}
        self.loads: list[int] = []
        self.rejected_strings = [INVALID_PATH]
        super().__init__(path, _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: FakeAdminApi

    def address_string(self) -> str:
        return "unix"

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        if self.path == "/config/":
            self._reply(200, self.server.running)
            return
        self._reply(200 if self.path == f"/id/{self.server.running.get('admin', {}).get('@id')}" else 404, {})

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        assert (self.path, self.headers["Host"]) == ("/load", "")
        refused = any(part in text for part in self.server.rejected_strings)
        self.server.loads.append(400 if refused else 200)
        if not refused:
            self.server.running = json.loads(text)
        self._reply(self.server.loads[-1], {"error": "caddy's reason"} if refused else {})

    def _reply(self, code: int, body: dict[str, str]) -> None:
        self.send_response(code)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


class FakeConsul:
    """A Consul client with responses that the test controls."""

    def __init__(self) -> None:
        self.routes: Any = RouteTable(routes=(route(),))  # or a damaged JSON value
        self.health = {"web": [health_entry("10.0.0.1"), health_entry("10.0.0.2")]}
        self.version = TableVersion(epoch=1, serial=1)
        self.overrides: dict[str, Any] = {}  # key -> a value that replaces the one derived from `health`
        self.shutting_down: set[str] = set()  # hosts
        self.confirmed: list[int] = []  # serials
        self.failing: str | None = None  # a request fails when its path contains this
        self.requests: list[str] = []

    def read(self, key: str, consistent: bool = False) -> Any:
        routes = self._respond(f"{key}{'?consistent' if consistent else ''}", self.routes)[1]
        return kv_view({key: routes}).get(keys.ROUTES)

    def get(self, path: str) -> tuple[int, Any]:
        hosts = {e.host: ClusterHost(address=e.host, roles=("worker",)) for pairs in self.health.values() for e, _ in pairs}
        if path.startswith("/v1/health/"):
            return self._respond(path, [{"Node": host, "CheckID": "serfHealth", "Status": "passing"} for host in hosts])
        services = {
            name: ServiceEntry(address="10.0.240.1", endpoints=tuple(replace(e, instance=name) for e, _ in pairs))
            for name, pairs in self.health.items()
        }
        values = {
            keys.NETWORK_TABLE: NetworkTable(version=self.version, hosts=hosts, services=services),
            **{keys.INSTANCE_HEALTH.of(host): self._host_health(host) for host in hosts},
            **self.overrides,
        }
        return self._respond(path, [{"Key": k, "Value": base64.b64encode(encode(v)).decode()} for k, v in values.items()])

    def put(self, path: str, value: Any) -> None:
        assert path == f"/v1/kv/{keys.CONFIRMATIONS.of('b1', 'balancer')}"
        self.confirmed.append(value["serial"])

    def _host_health(self, host: str) -> HostHealth:
        instances = {
            name: InstanceHealth(revision=e.revision, address=e.address, passing=passing)
            for name, pairs in self.health.items()
            for e, passing in pairs
            if e.host == host
        }
        return HostHealth(instances=instances, shutting_down=host in self.shutting_down)

    def _respond(self, path: str, value: Any) -> tuple[int, Any]:
        self.requests.append(path)
        if self.failing is not None and self.failing in path:
            raise ConsulError(f"{path}: 500 No cluster leader", 500)
        return 7, value


def health_entry(
    address: str,
    passing: bool = True,
    ports: dict[int, int] | None = None,
    draining: bool = False,
) -> tuple[Endpoint, bool]:
    """Return an endpoint on a host that is named like its address, and its check result."""
    endpoint = Endpoint(
        host=address,
        instance="",
        revision="r1",
        address=address,
        port=8080,
        ports=tuple(PortMapping(host=port, container=target) for port, target in (ports or {}).items()),
        draining=draining,
    )
    return endpoint, passing


class BalancerHarness:
    """A balancer with its files in `directory`. `time` is its clock, in seconds."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.socket = directory, str(directory / "admin.sock")
        self.consul, self.time = FakeConsul(), 1000.0
        self.settings = {**SETTINGS, "runtime": str(directory), "hold": True}
        program = directory / "caddy"
        program.write_text(VALIDATE_SCRIPT)
        program.chmod(0o755)
        self.restart_caddy()
        self.restart()

    def restart(self) -> None:
        publisher = Publisher(CaddyAdmin(self.socket, str(self.directory / "caddy")), self.settings)
        self.balancer = BalancerAgent(self.consul, publisher, LastGoodInput(self.directory), "b1")  # type: ignore[arg-type]

    def restart_caddy(self) -> None:
        self.admin = FakeAdminApi(self.socket)
        threading.Thread(target=self.admin.serve_forever, args=(0.01,), daemon=True).start()

    def stop_caddy(self) -> None:
        self.close()
        os.unlink(self.socket)

    def close(self) -> None:
        self.admin.shutdown()
        self.admin.server_close()

    def tick(self, after: float = 1.0, changed: bool = True) -> None:
        self.time += after
        self.balancer.tick(changed)

    def resolve(self, domain: str = "web.test") -> str:
        """Return a request's upstreams as comma-separated ADDRESS:PORT, "held" or "no healthy instances"."""
        matched = route_for(self.admin.running, domain, "/")
        sources = [value for _, value in walk(matched) if isinstance(value, dict) and value.get("source") == "a"]
        if not sources or (self.directory / "down" / resolve_request(self.admin.running, domain)).exists():
            return "no healthy instances"
        records = [line.split() for line in (self.directory / "hosts/upstreams").read_text().splitlines()]
        found = {f"{address}:{s['port']}" for s in sources for address, name in records if s["name"] == f"{name}."}
        return ",".join(sorted(found)) or "held"
