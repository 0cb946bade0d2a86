"""Run a router with the real data plane. Each line of stdin is a `NetworkState`, and causes one tick."""

from __future__ import annotations

import json
import sys
from typing import Any

from nexus_agents.common.consul import Consul, ConsulError, encode_value
from nexus_agents.protocol import keys
from nexus_agents.router.agent import RouterAgent
from nexus_agents.router.dataplane import Dataplane
from nexus_agents.router.model import RouterSettings


class ScriptedConsul(Consul):
    """Serves `state`, the JSON data of a `NetworkState`. With None, Consul is down."""

    state: Any = None
    confirmed: Any = None

    def get(self, path: str, timeout: float | None = None) -> tuple[int, Any]:  # noqa: ARG002 (an override)
        if self.state is None:
            raise ConsulError("down")
        if path.startswith("/v1/health/"):
            return 1, [{"Node": host, "CheckID": "serfHealth", "Status": "passing"} for host in self.state["live_hosts"]]
        values = {keys.INSTANCE_HEALTH.of(host): health for host, health in self.state["health"].items()}
        values[keys.NETWORK_TABLE] = self.state["table"]
        return 1, [{"Key": key, "Value": encode_value(value)} for key, value in values.items()]

    def put(self, path: str, body: object = None, timeout: float | None = None) -> Any:  # noqa: ARG002 (an override)
        self.confirmed = body


def main(settings_json: str, script: str) -> None:
    replies, sys.stdout = sys.stdout, sys.stderr
    consul, settings = ScriptedConsul(None), RouterSettings(**json.loads(settings_json))
    router = RouterAgent(consul, settings, Dataplane(settings, script))
    router.restore()
    for line in sys.stdin:
        consul.state = json.loads(line)
        router.tick(True)
        print(json.dumps([router.error, consul.confirmed]), file=replies, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
