"""A fake of the router's dataplane. Like rules in the kernel, a routing outlives the agent but not a reboot."""

from __future__ import annotations

from typing import Any

from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.router.model import Connection, Routing

from . import runtime

APPLY_TIME = 0.02  # seconds that nft takes


class Dataplane:
    def __init__(self, settings: object) -> None:
        self._host: Any = runtime.current_process().machine

    def leases(self) -> dict[str, str]:
        return {}

    def apply(self, routing: Routing) -> None:
        runtime.sleep(APPLY_TIME)
        if self._host.scheduler.now < self._host.rejects_rules_until:
            raise OSError("nft failed")
        self._host.routing = routing
        self._host.cluster.observe("route", self._host)

    def delete_flows(self, flows: object) -> None: ...

    def reset_connections(self, destinations: object) -> None: ...

    def list_clients(self, _destinations: object) -> list[Connection]:
        return []

    def reset_clients(self, connections: object) -> None: ...

    def mark_routed(self, routing: Routing) -> None:
        self._host.routed = {address: source.owner for address, source in routing.sources.items()}

    def maintain(self) -> None: ...


def is_ready(spec: ServiceSpec) -> bool:
    """Replace the worker's `network.is_ready`."""
    host: Any = runtime.current_process().machine
    return host.routed is not None and (spec.address is None or host.routed.get(spec.address) == spec.name)
