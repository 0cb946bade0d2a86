"""Build the services.yml for bench.balancer: the shipped services, a fast upstream and an optional extra route."""

from __future__ import annotations

from typing import Any

import yaml

SERVICE, DOMAIN, PORT = "bench", "bench.lab.test", 8090
INSTANCES = 2
UNEVEN_DELAYS = (1.0, 0.02, 0.02)  # seconds per response of each instance, in the phase with a slow one
_ROUTE, _ROUTE_DOMAIN, _ROUTE_PORT = "bench-route", "bench-route.lab.test", 8091
# The shipped services close every connection and are slower than Caddy, so they would be the bottleneck.
# A request for /delay/SECONDS sets the time for which the instance delays later responses, except those to its check.
_UPSTREAM = """import asyncio, os
class Answer(asyncio.Protocol):
    delay = 0.0
    def connection_made(self, transport):
        self.transport, self.rest = transport, b""
    def data_received(self, data):
        *heads, self.rest = (self.rest + data).split(b"\\r\\n\\r\\n")
        for head in heads:
            if head.startswith(b"GET /delay/"):
                Answer.delay = float(head.split()[1][7:])
            if self.delay and not head.startswith(b"GET /health"):
                asyncio.get_running_loop().call_later(self.delay, self.respond, head)
            else:
                self.respond(head)
    def respond(self, head):
        self.transport.write(b"HTTP/1.1 200 OK\\r\\nContent-Type: text/plain\\r\\nContent-Length: 3\\r\\n\\r\\nok\\n")
        if b"connection: close" in head.lower():
            self.transport.close()
async def main():
    server = await asyncio.get_running_loop().create_server(Answer, os.environ.get("BIND"), int(os.environ["PORT"]))
    await server.serve_forever()
asyncio.run(main())
"""


def upstream() -> list[str]:
    """Return the argv of a keep-alive server that responds immediately. It listens on $PORT, and on $BIND if set."""
    return ["python3", "-c", f"exec({_UPSTREAM!r})"]  # a service's command cannot contain line breaks


def services(shipped: str, instances: int = INSTANCES, route: bool = False) -> str:
    """Add the fast service to the text of services.yml. `route` adds a second service with its own domain."""
    document: dict[str, Any] = yaml.safe_load(shipped) or {}
    definitions = dict(document.get("services") or {})
    definitions[SERVICE] = _service(DOMAIN, PORT, instances)
    if route:
        definitions[_ROUTE] = _service(_ROUTE_DOMAIN, _ROUTE_PORT, 1)
    return yaml.safe_dump({**document, "services": definitions}, sort_keys=False)


def _service(domain: str, port: int, replicas: int) -> dict[str, Any]:
    check = {"http": "/health", "interval": "1s", "timeout": "1s"}
    return {"command": upstream(), "port": port, "check": check, "replicas": replicas, "domain": domain}
