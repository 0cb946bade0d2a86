"""Nodes that exist only in the catalog of a real Consul server.

Every 60 seconds, the leader deregisters each node that has a `serfHealth` check but is not a gossip member. These nodes
therefore have a check with another ID, which the client renames.
"""

from __future__ import annotations

from typing import Any

from nexus_agents.common.consul import Consul

_CHECK_ID = "fakeGossip"


class ConsulWithFakeNodes(Consul):
    """A client to which the nodes from `set_node` look like gossip members."""

    def set_node(self, name: str, address: str, status: str = "passing") -> None:
        check = {"CheckID": _CHECK_ID, "Name": "gossip", "Status": status}
        self.put("/v1/catalog/register", {"Node": name, "Address": address, "Check": check})

    def clone(self) -> Consul:
        return ConsulWithFakeNodes(self._token, self._address, self._timeout, self.connection_status)

    def get(self, path: str, timeout: float | None = None) -> tuple[int, Any]:
        index, found = super().get(path, timeout)
        if path.startswith("/v1/health/state/"):
            found = [{**check, "CheckID": "serfHealth"} if check["CheckID"] == _CHECK_ID else check for check in found]
        return index, found
